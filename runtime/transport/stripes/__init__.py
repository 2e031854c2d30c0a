"""Carry the large buffers of a link on several TCP connections beside it, which are its *stripes*.

CURVE encrypts all links of a process on ZeroMQ's one thread. Each stripe has a thread of its own at
both ends, which encrypts pieces with AES-GCM, or decrypts them in the memory where they stay.

All that gives the bytes a meaning stays on the link: the records, their order, their sizes and the
keys. So a stripe has no framing, and nothing to parse. Pieces wait briefly for new stripes, and
then travel on the link until the stripes are ready, which may be never.

A *stripe set* is the stripes that carry pieces in one direction. Begin with `link_stripes.py`,
which opens and closes the sets. `stripe.py` is one connection, and `port.py` accepts it.
"""
