"""Bring the ranks' saves of one step together, and decide whether the step counts.

This is a state machine of the control plane. Begin with `state_machine.py`.
"""
