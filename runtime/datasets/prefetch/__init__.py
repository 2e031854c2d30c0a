"""Make the batches of a `DataLoader` ahead of time, in other processes.

Begin with `offload.py`.
"""
