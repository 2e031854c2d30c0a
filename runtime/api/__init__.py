"""Build, start and follow jobs from Python.

Begin with `builder.py`, which describes a job, and `run.py`, which is the handle on it.
"""
