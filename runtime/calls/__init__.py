"""Make and serve calls between processes.

Each process has one `Endpoint`. It lives on the *peer loop*, the runtime's own event loop, and
joins the calling side (`Caller`) to the serving side (`Callee`). A call such as
`actor.call("step", x)` reaches its handler through five files. Begin with these, in this order:

    submit.py     `prepare_call` copies the arguments, on the thread that makes the call. The
                  mailbox then runs `start_call` on the peer loop.
    caller.py     `Caller.call` numbers the call. `_transmit_call` sends it when it may leave.
    endpoint.py   In the other process, `Endpoint.on_record` decodes what arrives.
    callee.py     `Callee.on_call` looks the method up.
    execution.py  `HandlerExecutor.submit` runs the handler, on a thread or on the user loop.

The answer returns by `Callee.on_handler_ended` and `Caller.on_answer`, and settles the `Future`.

    what programs call       actor, group, proxy, stub, method (`@rpc`), future, sequence,
                             signatures
    calls of many members    gather, batch, broadcast, relay
    calls of any member      balancer, balanced_call, affinity, failing, readiness
    the calling side         outgoing, routes, backpressure, decoding, unfinished, awaited
    the serving side         incoming, method_table, handler_context, cycles, fence,
                             first_results, lost_weights
    streaming calls          stream_producer, stream_consumer
    futures that travel      sharing (`put`), references/
    finding other processes  directory, locator
    threads and event loops  mailbox, peer_loop, user_loop, asyncio_patches, prompt_loop, timers
    state of the process     context, role_owners, identity, group_store
    special cases            loopback (calls to oneself), gpu_staging, empty_stubs, time_limit

A *peer* is one process, and an *actor* is one rank of a role, which a new peer continues after a
restart. A *cast* is a call without an answer. A *payload* is encoded arguments or an encoded
result. To *stage* a payload is to copy it, so that the user may change the original. A *sync*
handler is a `def`, and an *async* one is an `async def`.
"""
