"""Store files in a folder or on S3, so that each appears whole or not at all.

Checkpoints and datasets build on this package. Begin with `store.py`.

    store       the interface `Store`, and the address of a store
    folder      the store on a file system, with its system calls in `files`, `locks` and `caches`
    s3          the store on S3, whose requests `s3_client` makes
    paths       turns the path that a user gives into an address, and opens its store
    backends    the public, async form of a store
"""
