"""Provide `DataQueue`, a queue that the processes of a job share by name.

One process owns a queue and holds its items. The others call it directly, so no item passes through
the master. Begin with `queue.py`, which users call. A request then takes this way:

- `client.py` finds the owner through `naming.py`, and repeats the request if the owner dies.
- `server.py` decodes the request (`messages.py`) in the owner's process.
- `owner.py` decides who gets which items, who waits, and what comes back.
"""
