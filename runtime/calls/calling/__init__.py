"""Send the calls of this process, and take their answers. This is the calling side of an endpoint.

Begin with `caller.py`. `routes.py` decides when a call may leave, and `balancer.py` which member
gets a call of `call_any`.

The *send window* is the bytes that may be on their way to one callee. A *follow-up* is a small cast
after an answered call, on the same link and outside the send window. A queue's consumer confirms a
delivery with one. An *affinity* is a key whose calls `call_any` keeps on one member.
"""
