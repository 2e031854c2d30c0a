"""Describe sharded tensors, for checkpoints, weights and calls alike.

Begin with `geometry.py`, which computes their boxes. `local_shards.py` finds their memory.
`generators.py` handles the random generators that checkpoints and loaders save and seed.
"""
