"""Test a cluster with small jobs, and show in one table what works (`peer-runtime check`).

Begin with `survey.py`, which runs the jobs. `judging.py` makes findings of what they have recorded.
"""
