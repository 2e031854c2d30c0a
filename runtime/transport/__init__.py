"""Move records between processes, and report when a link is lost.

Begin with `base.py`, which defines records, links and the interface of a transport. Then read
`host.py`: it chooses unix sockets for a peer on this host, and ZeroMQ for any other. What the bytes
mean is defined in `wire/`, and what is done about them in `calls/`.

A *piece* is up to 1 MiB of a large record's buffers, and a *stripe* is a TCP connection that
carries pieces beside a link. A *segment* is one memfd of shared memory, and the *arena* is the
bound on all segments of a host.

`docs/contributing/wire.md` describes the protocol. This code runs for every call, so it avoids
function calls and allocations where it can.
"""
