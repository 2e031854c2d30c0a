"""Pass futures between processes, and free their values when nobody refers to them any more.

Begin with `counting.py`. `calls/sharing.py` has `put`, and what else programs and packages call.

The process that has made a future, by `put` or by a call, is its *owner*, and keeps its value. Any
other process that has got the future is a *borrower*, and fetches the value when it is first read.
A *holder* is the owner's record of one borrower, and the value stays while it has a holder. The
futures inside a payload are *carried* beside its body, as its last buffer. Sending them is a
*hand-over*. The *counter* is the state machine in each process that counts holders and hand-overs.

    sender ── the payload ──▶ receiver ── `AddHolder` ──▶ owner
    sender ◀── a receipt ──── receiver ◀───────────────── owner

The sender keeps its futures until the *receipt* has come, so the owner always knows of somebody who
holds them. Within a process, Python's own counting of references decides how long a future lives.

A *reference* is a future's id and its owner's address. It is plain data, and keeps nothing alive. A
*direct argument* is a future that is itself an argument of a call, and so arrives as its value. A
*pinned future* was pickled outside a call, and so lives as long as the process that pickled it.
"""
