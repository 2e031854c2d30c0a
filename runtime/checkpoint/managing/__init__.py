"""Take the steps of a `CheckpointManager`'s saves and reads in their order.

Begin with `state_saver.py`. `folder.py` has what the other modules share.
"""
