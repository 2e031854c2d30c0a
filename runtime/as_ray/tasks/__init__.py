"""Run Ray's tasks, in workers that are kept for later ones.

Begin with `task_scheduler.py`. A *task* is one call of a function with `@ray.remote`. It runs in a
*task worker*, which is an actor of its caller.
"""
