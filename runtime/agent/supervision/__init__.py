"""Start, watch and stop the workers of this host, so that they match its desired state.

Begin with `supervisor.py`, whose head follows a worker through its death and its restart.
"""
