"""Let a version cross the network once for all receivers of a host.

Receivers that have `load=` and the same plan get the same buckets. The first that wants a
publication becomes the writer: it receives each round into the host copy, and then loads from
there. Followers read the rounds at the same time or minutes later. The last reader frees the copy.

A follower pins the senders as if it received from them. If its pins have held, the senders' copies
have not changed since before the writing began. So each round that it has read is right, whatever
became of the writer, and the master needs no record of who has written what.

With `fetch = "changes"`, a writer whose copy wholly holds the senders' base fetches only what has
changed since then (`changed_lanes.py`). Followers see no difference.

Begin with `writing.py`, which says who writes. `sharing.py` is what a receiver uses.
"""
