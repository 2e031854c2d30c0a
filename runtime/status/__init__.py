"""Describe a job from outside: where it runs, what it does, what it printed, and how it ended.

Begin with `records.py`, which has the data types. Then read `admin.py`, the admin endpoint. Its
client is `launcher/admin/job_client.py`.

The *highlights* are the lines of a status on weights, oldest calls and last checkpoints.
"""
