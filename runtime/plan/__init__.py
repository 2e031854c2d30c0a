"""Turn a job and its hosts into a plan: which worker runs where, with which devices and variables.

Nothing here starts a process. A plan is a value that can be printed, compared and tested.
Begin with `plan.py`, which declares it, and `planning.py`, which makes it.

    the hosts             hosts (lists and host files), hostinfo (this host)
    making a plan         planning, placement (hosts of ranks), devices (their GPUs), worker_env
    checking the job      entries (scripts and modules), unused (settings without effect)
    reading its source    sources (the files of modules), preloads (what a zygote may import),
                          role_files (edited files, before a restart)
    showing a plan        dry_run
    passing it on         job_setup (to the control plane), assignment (to an agent),
                          worker_spec (to a worker), hang_policy (to the monitor)
    the program's code    shipping, by_value, code/
"""
