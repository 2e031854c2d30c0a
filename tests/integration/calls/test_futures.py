"""Futures that travel between real processes. The checks are in `support/futures_program.py`.

`HAND_OVERS=5000 SEED=2 pytest …` gives the random test another length and another seed.
"""

import os
import shutil
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "support" / "futures_program.py"

JOB = """
[roles.driver]
entry = "futures_program:{driver}"

[roles.hand]
entry = "futures_program:Hand"
total = 4
driver = false
restart = {{ policy = "one", max = 1000 }}
"""

PRODUCER = """
[roles.producer]
entry = "futures_program:produce"
"""

GROUPS = """
import runtime


class Stage:
    def __init__(self, factor):
        self.number = factor * runtime.current_worker().actor_info.rank

    def generate(self, size):
        return runtime.put([self.number] * size)

    def add_up(self, batch):
        return sum(batch)

    async def read_all(self, futures):
        return [await future for future in futures]


if __name__ == "__main__":
    cluster = runtime.VirtualCluster([2], use_gpus=False)
    cluster.get_placement_groups()  # This starts the job.
    group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Stage, runtime.put(1)))
    batches = group.run_all_workers_single_data_async("generate", runtime.put(3))
    assert group.run_all_workers_multiple_data("add_up", batches[::-1]) == [3, 0]
    sums = group.run_all_workers_multiple_data_async("add_up", batches)
    assert group.run_rank_0("read_all", sums) == [0, 3]

    # Nobody waits for these calls, so the end of the program does.
    last = group.run_rank_0_async("add_up", group.run_rank_0_async("generate", 5))
    last.add_done_callback(lambda done: print("the last sum is", done.result(), flush=True))
"""

SEVERAL_HOSTS = {"PRETENDED_HOSTS": "a:2,b:2:hand,c:2:hand"}

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def run(launch, write, tmp_path):
    def run(job_file, on_several_hosts, **env):
        shutil.copy(PROGRAM, tmp_path)
        settings = {"env": env}
        if on_several_hosts:
            settings = {"program": "tests.support.several", "env": env | SEVERAL_HOSTS}
        job = launch("--hang-timeout", "1", "--job", write("job.toml", job_file), **settings)
        assert job.wait(550) == 0, job.describe()
        print(job.out)
        return job

    return run


@pytest.mark.parametrize("on_several_hosts", [False, True])
def test_each_way_to_pass_a_future(run, on_several_hosts):
    run(JOB.format(driver="check_uses") + PRODUCER, on_several_hosts)


@pytest.mark.parametrize("on_several_hosts", [False, True])
def test_random_hand_overs_with_kills_leave_no_value_held_and_free_none_too_early(
    run, on_several_hosts
):
    count = os.environ.get("HAND_OVERS", "200")
    run(JOB.format(driver="check_hand_overs"), on_several_hosts, HAND_OVERS=count)


def test_worker_groups_take_futures(shell, write):
    assert shell(f"python {write('groups.py', GROUPS)}") == "the last sum is 0\n"
