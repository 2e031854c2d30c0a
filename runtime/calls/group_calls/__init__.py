"""Carry out the calls of a `RoleGroup`, which go to several members or to any one of them.

Begin with `gather.py`.
"""
