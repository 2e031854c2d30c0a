"""Provide `DataQueue`, a queue that the processes of a job share by name.

One process, the *owner*, holds a queue's items. The others call it directly, so no item passes
through the master. Begin with `queue.py`, which users call, and follow a request through
`client.py` to `owner.py`.
"""
