"""Find the other processes of a job, and learn which of them have ended.

Begin with `locator.py`. `fence.py` refuses only the processes that were declared lost, since the
last cast of a worker that has exited must still run.
"""
