"""Cache an index of each file, so that a reader can fetch any sample by its number.

Begin with `fetching.py`. An *entry* is what the cache keeps of one part of a file.
"""
