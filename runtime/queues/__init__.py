"""Provide `DataQueue`, a queue that the processes of a job share by name.

One process, the *owner*, holds a queue's items. The others call it directly, so no item passes
through the master. Begin with `queue.py`, which users call, and follow a request through
`client.py` to `owner.py`.

A *keeper* is a producer that still has its items, so that it can put them again at a next owner.
*Receipts* tell it which of them have been handed out. A process's *part* is what it has done with
a queue, and decides what its `close` means.
"""
