"""Bring the ranks' saves of one step together, and decide whether the step counts.

This is a state machine of the control plane. Begin with `state_machine.py`. `messages.py` has its
requests, and `events.py` has what it exchanges with the membership. `held_steps.py` chooses the
step that is written from memory when the ranks have ended.
"""
