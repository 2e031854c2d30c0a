"""Carry what workers print to their log files and to the console.

Begin with `output.py`, which gives each worker its pipes, and then read `streams.py`.
"""
