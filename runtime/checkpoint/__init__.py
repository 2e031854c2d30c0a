"""Checkpoints, of bytes and of states.

    for users        `manager`; `dcp` is its writer and reader for torch; `commands` is the command
                     line, whose `export` writes `safetensors_files`
    both kinds       `catalog` lists and reads them, and `retention` decides which steps stay
    bytes            `series` writes and reads them, through `compress`
    saving a state   `snapshot` lays it out, and `lone_shards` checks what one rank saves alone.
                     `handing` copies it into shared `memory`, if there is `room`. The process
                     `writer` stores it as `blobs`, and `manifests` makes the step count
    a saved step     `index` reads its nodes, `coverage` puts pieces together, `saved` shows both
    restoring it     `restoring` walks the state, with `objects` and `optimizers`. `filling` plans
                     its `tensors`: `sources` chooses their pieces, `conversion` and `aliases` check
                     them, `reading` copies them, and `devices` brings them to GPUs
    stores           `store` for folders, with `files` and `locks`; `s3`, with `s3_client`

`paths` finds the store of a path, `layout` has the names of the files, and `lane` the threads.
"""
