"""Run tasks and threads so that each has an owner, and wait for their results.

Begin with `aio.py`, whose `Service` owns every background task.
"""
