"""Pass futures between processes, and free their values when nobody refers to them any more.

The process that has made a future is its *owner*, and keeps its value. Any other process that has
got the future is a *borrower*, and fetches the value from the owner when it is first read. Sending
a payload with futures in it is a *hand-over*.

    sender ── the payload ──▶ receiver ── `AddHolder` ──▶ owner
    sender ◀── a receipt ──── receiver ◀───────────────── owner

The sender keeps its futures until the receipt has come, so the owner always knows of somebody who
holds them. Within a process, Python's own counting of references decides how long a future lives.
`calls.sharing` has `put`, and what else programs and other packages call.

    ledger          counts the holders, as a pure state machine
    exchange        does what the ledger says: sends hand-overs, and tells owners of holders
    table           finds a future by its id, and notices when it is collected
    encoded_future  a future that keeps its value encoded
    borrowed        a future of another process, and the requests to its owner
    owner           answers those requests
    arguments       replaces the futures among a call's arguments by their values
    enclosed        sends such a value with its call, which spares all of the above
    messages        what travels
"""
