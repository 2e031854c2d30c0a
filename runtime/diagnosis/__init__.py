"""Find out why a job hangs or is slow. Everything here is a pure function or plain data.

A *look* records what each worker is doing at one moment. A *verdict* says what some looks mean.
Begin with `looks.py` and `verdicts.py`, which declare the two.

    worker_state    what a worker's watcher thread reports from inside the process
    looks           what the agents add to that from outside
    verdicts        who is waited for, and by whom
"""
