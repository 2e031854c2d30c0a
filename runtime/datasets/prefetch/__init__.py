"""Make the batches of a `DataLoader` ahead of time.

Begin with `offload.py`. `prefetcher.py` runs a program's own prefetcher for `loader`.
"""
