"""Run the event loops of a process, and pass work between them and its threads.

Begin with `mailbox.py`, through which other threads reach a loop. The *user loop* is the event loop
of the user's async code.
"""
