"""Move tensors through gloo or NCCL, in groups beside the default process group.

Begin with `side_group.py`. The *NCCL helper* is the child process that owns the NCCL communicators
through which a source sends. A *link* is one direction between two members of a group.
"""
