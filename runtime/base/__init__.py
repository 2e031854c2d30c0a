"""Provide what every layer may use: tasks, threads, futures, checks of arguments, and logs.

Nothing here knows about jobs. Begin with `aio.py`, whose `Service` owns every background task.
"""
