"""Restore a saved state into the program's tensors and objects, on any number of ranks.

Begin with `restoring.py`, which walks the state. `filling.py` plans and reads its tensors.
"""
