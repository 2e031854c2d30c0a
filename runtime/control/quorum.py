"""Defines how many hosts replicate the control plane, and what it means to lose too many.

This is a module of its own so that the launcher can use it without importing the state machines.
"""

VOTER_COUNT = 3
"""How many voters a job has, if it has that many agents. A smaller job has one."""

QUORUM_LOSS_ADVICE = (
    "Without a master, no further in-memory checkpoint can be written, and a new launch resumes "
    "from the last one in storage. With --witness HOST, a job keeps its master as long as that "
    "host and the first one stay"
)
"""The end of each message that reports `QuorumLost`."""
