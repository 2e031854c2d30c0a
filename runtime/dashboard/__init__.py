"""Serve a read-only web page about one job, on the user's own machine.

The page asks the job as the commands do (`launcher/admin/job_client.py`), so the cluster opens no
port. Begin with `service.py`, which puts the parts together.

    starting it           command has `peer-runtime dashboard` and the launcher's `--dashboard`
    HTTP                  server; access decides who may read
    asking the job        reader; cache keeps that from loading the job
    what is served        overview (with usage), history and details for the page;
                          prometheus for `/metrics`
    the page              the folder static, whose scripts begin with main.js
"""
