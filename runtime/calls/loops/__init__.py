"""Run the event loops of a process, and pass work between them and its threads.

Begin with `mailbox.py`, through which other threads reach a loop. `user_loop.py` runs the user's
async code.
"""
