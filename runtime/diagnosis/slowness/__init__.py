"""Find the ranks that the others keep waiting for, from their arrivals at collectives.

Begin with `arrival_times.py`, which says what the hosts and the master exchange. `host_waits.py` is
the hosts' part, `rank_waits.py` is the master's, and `slow_ranks.py` judges the measured steps.
`late_workers.py` stands apart: it judges the waits at the runtime's own barriers.
"""
