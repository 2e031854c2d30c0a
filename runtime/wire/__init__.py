"""Define the bytes that processes exchange, and convert Python values to and from them.

There are three levels. `codec.py` turns a value into a payload, which is a body and raw buffers.
`messages.py` puts a payload into a record, such as a call or its result. `frames.py` puts a batch
of records into one message for a transport. Begin with `codec.py`.

`docs/contributing/wire.md` describes the protocol. This code runs for every call, so it avoids
function calls and allocations where it can.
"""
