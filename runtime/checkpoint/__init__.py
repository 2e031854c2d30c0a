"""Checkpoints, of bytes and of states. `manager` is what users call; `shelf` lists and reads both kinds.

    bytes            `series` writes and reads them, through `compress`
    saving a state   `snapshot` lays it out, `handing` copies it into shared `memory`, the process
                     `writer` stores it as `blobs`, and `manifests` makes the step count
    a saved step     `index` reads its nodes, `coverage` puts pieces together, `saved` shows both
    restoring it     `restoring` walks the state, with `objects` and `optimizers`. `filling` plans
                     its `tensors`: `sources` chooses their pieces, `conversion` and `aliases` check
                     them, `reading` copies them, and `devices` brings them to GPUs

Below them are the stores, `store` for folders and `s3`. `layout` has the names of the files, `lane` the threads.
"""
