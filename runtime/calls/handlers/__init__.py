"""Describe the handlers of a process and the calls that they serve, for both sides of an endpoint.

Begin with `method_table.py`, and then read `incoming.py`.
"""
