"""Checkpoints, of bytes and of states. `manager` is what users call; `shelf` lists and reads both kinds.

    bytes            `series` writes and reads them, through `compress`
    saving a state   `snapshot` lays it out, `handing` copies it into shared `memory`, the process
                     `writer` stores it as `blobs`, and `manifests` makes the step count
    restoring it     `restoring`, with `objects` for modules and optimizers, and `devices` for GPUs

Below them are the stores, `store` for folders and `s3`. `layout` has the names of the files, `lane` the threads.
"""
