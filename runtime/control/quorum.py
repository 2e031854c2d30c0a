"""Defines how many hosts replicate the control plane.

This is a module of its own so that the launcher can use it without importing the state machines.
"""

VOTER_COUNT = 3
"""How many voters a job has, if it has that many agents. A smaller job has one."""
