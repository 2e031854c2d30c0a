"""Run the launcher: the process that plans a job, starts its agents, and reports its end.

Begin with `run.py`, whose `Launcher` goes through the steps of a launch. Then read `session.py`,
which talks to the agents while the job runs.

In a *per-node launch* the user starts one launcher on each host, as with torchrun.
"""
