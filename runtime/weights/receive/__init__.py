"""Fetch a version of the weights into one rank of a replica.

Begin with `update.py`, and then read `attempt.py` and `route.py`.
"""
