"""Store files in a folder or on S3, so that each appears whole or not at all.

Begin with `store.py`, which has the interface.
"""
