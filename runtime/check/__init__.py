"""Test a cluster with small jobs, and show in one table what works (`peer-runtime check`).

`survey` runs the jobs, whose workers are in `workers`, and fills the `records`. `judging` makes
findings of those, and `table` shows them.
"""
