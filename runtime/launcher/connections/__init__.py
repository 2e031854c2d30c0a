"""Reach the hosts of a job, and start an agent on each.

Begin with `dial.py`. To *dial* a host is to start an agent there and complete the *handshake*, the
first exchange, in which each side says who it is. A *link* is the connection to one agent.
"""
