"""Look at the user's program from inside its process, and take part in its exit.

Begin with `program.py`.
"""
