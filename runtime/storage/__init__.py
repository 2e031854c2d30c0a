"""Store files in a folder or on S3, so that each appears whole or not at all.

Checkpoints and datasets build on this package. Begin with `store.py`, which has the interface.
"""
