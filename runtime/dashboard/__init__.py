"""Serve a read-only web page about one job, on the user's own machine.

The page asks the job as the commands do, so the cluster opens no port. Begin with `service.py`,
which puts the parts together. The page's scripts begin with `static/main.js`.

*Usage* is that of GPUs, CPUs and memory. It has nothing to do with a worker's use of time.
"""
