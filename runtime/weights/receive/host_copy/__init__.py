"""Let a version cross the network once for all receivers of a host, with `fetch = "host"`.

Receivers that have `load=` and the same plan get the same buckets. The first that wants a
publication becomes the writer: it receives as any other, and puts each round into the host copy
before it uses it. Followers read the rounds there, at the same time or minutes later.

A follower pins the senders as if it received from them. If its pins have held, the senders' copies
have not changed since before the writing began. So each round that it has read is right, whatever
became of the writer, and the master needs no record of who has written what.

With `fetch = "changes"`, a writer whose copy wholly holds the senders' base fetches only what has
changed since then (`changed_lanes.py`). Followers see no difference.

Begin with `writing.py`, which says who writes. `sharing.py` is what a receiver uses.
"""
