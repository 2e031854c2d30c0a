"""Provide `DataQueue`, a queue that the processes of a job share by name.

Begin with `queue.py`, which users call. The items are held by `owner.py`.
"""
