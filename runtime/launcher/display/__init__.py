"""Show a launch in a terminal: its events, what its workers print, and its outcome.

Begin with `terminal.py`.
"""
