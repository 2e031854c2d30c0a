"""Make and serve calls between processes.

Each process has one `Endpoint`, which lives on the peer loop and joins the calling side (the
*caller*) to the serving side (the *callee*). Begin with `submit.py`, and follow a call such as
`actor.call("step", x)` through `calling/caller.py` to the other process: `endpoint.py`,
`serving/callee.py` and `serving/execution.py`. The answer returns by `Callee.on_handler_ended` and
`Caller.on_answer`, and settles the `Future`.

A *piece* in `call_batch` is the part of the batch that one member gets. The *owner* of a role is
the object with which a worker group ends.
"""
