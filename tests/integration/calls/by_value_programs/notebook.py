"""Runs cells in a real Jupyter kernel, which define code anew between the calls of one group."""

from jupyter_client import KernelManager

CELLS = [
    """
import multiprocessing, os, random, sys
from os import environ
from random import randint
from sys import stdout
from runtime import VirtualCluster, WorkerGroup

def penalty():
    return 1

class Loss:
    calls = 0

    def __call__(self, _=None):
        Loss.calls += 1
        return penalty(), Loss.calls

class Worker:
    def __init__(self):
        random.seed(int(environ["RANK"]))
        self.pool = multiprocessing.get_context("fork").Pool(1)

    def do(self, work):
        return work()

    def map(self, work):
        return self.pool.map(work, [0])

    def close(self):
        self.pool.close()
        self.pool.join()

cluster = VirtualCluster([2])
group = WorkerGroup(cluster, Worker)
""",
    """
drawn = group.run_all_workers_single_data("do", lambda: randint(0, 10**9))
assert drawn == [random.Random(rank).randint(0, 10**9) for rank in range(2)]
assert group.run_rank_0("do", lambda: stdout is sys.stdout)
assert group.run_rank_0("do", Loss()) == (1, 1)
assert group.run_rank_0("map", Loss())[0][0] == 1
""",
    """
def penalty():
    return 2
""",
    """
assert group.run_rank_0("do", Loss()) == (2, 2)
assert group.run_rank_0("map", Loss())[0][0] == 2
""",
    """
class Loss:
    def __call__(self, _=None):
        return Loss()
""",
    """
assert type(group.run_rank_0("do", Loss())) is Loss
assert type(group.run_rank_0("map", Loss())[0]) is Loss
group.run_all_workers_single_data("close")
cluster.shutdown()
""",
]

kernel = KernelManager()
kernel.start_kernel()
try:
    client = kernel.client()
    client.start_channels()
    client.wait_for_ready(60)
    for cell in CELLS:
        reply = client.execute_interactive(cell, timeout=100)["content"]
        assert reply["status"] == "ok", reply
finally:
    kernel.shutdown_kernel()
