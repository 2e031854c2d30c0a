"""`peer-runtime check`: small jobs test a cluster, and one table says what works.

`survey` runs the jobs, whose workers are in `workers`, and fills the `records`. `judging` makes
findings of those, and `table` shows them.
"""
