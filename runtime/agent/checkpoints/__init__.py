"""Run the checkpoint writers of this host, and keep the memory of held steps.

Begin with `saves.py`. When the ranks have ended, their agents *offer* the held steps, and the
master has one of them written.
"""
