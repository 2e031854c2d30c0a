"""Moves records between processes, and reports when a link is lost.

Begin with `base.py`, which defines records, links and the interface of a transport. Then read
`host.py`: it chooses unix sockets for a peer on this host, and ZeroMQ for any other. What the bytes
mean is defined in `wire/`, and what is done about them in `calls/`.

    the interface      base, address, settings, security
    choosing the way   host
    unix sockets       unix_transport (makes links), unix_link (one link), unix_connection (its
                       socket), unix_framing (messages in a byte stream), unix_listener
    ZeroMQ             zmq_transport, zmq_router (makes and ends links), zmq_engine (sends and
                       receives), zmq_link, zmq_socket; pieces sends large buffers in pieces
    shared memory      shared_memory, segments; arena bounds its size on a host. staging reserves
                       and pins the memory for copies of checkpoints and weights
    for both ways      outbox, memory, failures, link_timer

`docs/contributing/wire.md` describes the protocol. This code runs for every call, so it avoids
function calls and allocations where it can.
"""
