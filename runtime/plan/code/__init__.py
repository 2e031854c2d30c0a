"""Help `plan/by_value.py` to send functions and classes that the receiver cannot import.

Begin with `by_value.py`, and then read `arrivals.py`, which is the receiver's side. A user's pickle
of a `JobSpec` names these modules if an entry travels by value, so they cannot move.
"""
