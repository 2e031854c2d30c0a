"""Slow ranks are found in the arrivals of simulated training jobs, and healthy jobs have none."""

import random
from collections import defaultdict

import pytest

from runtime.diagnosis.looks import HostArrivals
from runtime.diagnosis.rank_waits import measure_steps, select_newest
from runtime.diagnosis.slow_ranks import SlowRankHistory, describe_slow_rank
from runtime.diagnosis.worker_state import Arrivals, ProcessGroupState

RECORDER_SIZE = 2000


class SimulatedJob:
    """Ranks that compute and meet in collectives. A step takes about a second."""

    def __init__(self, size=4, slowdowns=None, jitter=0.05, backend="gloo", seed=0):
        self.everybody = tuple(range(size))
        self.slowdowns = slowdowns or {}
        self.clocks = [0.0] * size
        self.history = SlowRankHistory()
        self._jitter = jitter
        self._backend = backend
        self._random = random.Random(seed)
        self._numbers = defaultdict(int)
        self._recorders = [[] for _ in range(size)]

    def compute(self, seconds):
        for rank in self.everybody:
            noise = self._random.uniform(-self._jitter, self._jitter)
            self.clocks[rank] += seconds * (1 + self.slowdowns.get(rank, 0) + noise)

    def meet(self, operation, elements, members=None, blocks=True):
        members = members or self.everybody
        self._numbers[members] += 1
        name = f"{self._backend}:{operation}"
        for rank in members:
            entry = (members, self._numbers[members], self.clocks[rank], name, elements)
            self._recorders[rank].append(entry)
        end = max(self.clocks[rank] for rank in members)
        for rank in members:
            self.clocks[rank] = (end if blocks else self.clocks[rank]) + 1e-4

    def read_recorder(self, rank, clock_ahead_s=0.0):
        by_group = defaultdict(lambda: ([], []))
        for members, number, at, name, elements in self._recorders[rank][-RECORDER_SIZE:]:
            entered_at, operations = by_group[members]
            entered_at.append((number, at + clock_ahead_s))
            operations.append((name, elements))
        return [
            Arrivals(ProcessGroupState(str(members), "", members, rank, "w"), *map(tuple, lists))
            for members, lists in by_group.items()
        ]

    def read_hosts(self):
        workers = {f"t-{rank}": self.read_recorder(rank) for rank in self.everybody}
        return {"h1": HostArrivals(workers)}

    def run(self, step, windows=2, steps_per_window=20, read_hosts=None):
        """Run some windows, and return the cost of each rank that is named afterwards."""
        for _ in range(windows):
            for _ in range(steps_per_window):
                step(self)
            hosts = (read_hosts or SimulatedJob.read_hosts)(self)
            self.history.add_window(measure_steps(hosts, self.history.measured_until))
        return {rank.worker: rank.cost for rank in self.history.slowness.slow_ranks}


def plain_step(job):
    job.compute(1)
    job.meet("all_reduce", 1000)


def barrier_step(job):
    job.compute(1)
    job.meet("barrier", 0)


def ddp_step(job):
    job.compute(0.4)
    for elements in (900, *[500] * 8):
        job.compute(0.06)
        job.meet("all_reduce", elements, blocks=False)
    job.compute(0.06)
    job.meet("all_reduce", 300)


def fsdp_step(job):
    for _ in range(20):
        job.meet("all_gather", 250)
        job.compute(0.016)
    for _ in range(20):
        job.meet("all_gather", 250)
        job.compute(0.034)
        job.meet("all_reduce", 1000)
    job.meet("all_reduce", 1)


def tensor_and_data_parallel_step(job):
    for _ in range(8):
        job.compute(0.125)
        for pair in ((0, 1), (2, 3)):
            job.meet("all_reduce", 400, pair)
    for pair in ((0, 2), (1, 3)):
        job.meet("all_reduce", 1000, pair)


STEPS = [plain_step, barrier_step, ddp_step, fsdp_step, tensor_and_data_parallel_step]


@pytest.mark.parametrize("step", STEPS)
def test_a_slow_rank_is_named_with_its_cost_in_the_second_window(step):
    job = SimulatedJob(slowdowns={1: 0.2})
    assert job.run(step, windows=1) == {}
    assert job.run(step, windows=1) == {"t-1": pytest.approx(0.2 / 1.2, abs=0.03)}
    assert job.history.slowness.notes == []

    job.slowdowns = {}
    assert job.run(step, windows=1) == {}


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(("delay_s", "names"), [(0.2, ["t-2"]), (0.02, [])])
def test_slow_loading_counts_once_in_a_step_however_many_collectives_follow(step, delay_s, names):
    def load_and_step(job):
        job.clocks[2] += delay_s
        step(job)

    assert list(SimulatedJob(jitter=0.01).run(load_and_step)) == names


@pytest.mark.parametrize("step", STEPS)
def test_evaluating_and_saving_on_rank_0_make_no_rank_slow(step):
    def evaluate_and_save(job):
        for _ in range(5):
            step(job)
        job.meet("all_reduce", 1)
        job.meet("all_gather", 5000)
        job.clocks[0] += 10
        job.meet("broadcast" if step is barrier_step else "barrier", 0)

    job = SimulatedJob()
    assert job.run(evaluate_and_save, steps_per_window=5) == {}
    assert job.history.slowness.notes == []


@pytest.mark.parametrize(("size", "steps_per_window"), [(2, 3), (4, 20), (64, 3), (64, 10)])
def test_uneven_work_gives_a_note_and_no_name(size, steps_per_window):
    job = SimulatedJob(size, jitter=0.5)
    notes = set()
    for _ in range(8):
        assert job.run(plain_step, 1, steps_per_window) == {}
        notes.update(note.partition(":")[0] for note in job.history.slowness.notes)
    assert notes == {"uneven work in t"}


def test_long_steps_are_collected_over_several_windows():
    job = SimulatedJob(slowdowns={3: 0.2})
    assert list(job.run(ddp_step, windows=12, steps_per_window=1)) == ["t-3"]


def test_all_ranks_of_a_slow_host_are_named():
    job = SimulatedJob(8, slowdowns={6: 0.2, 7: 0.3})
    assert list(job.run(ddp_step)) == ["t-7", "t-6"]
    sentence = describe_slow_rank(job.history.slowness.slow_ranks[0])
    assert sentence == "t-7 on h1 came last in 100 % of the steps, and cost 22 %"


@pytest.mark.parametrize("step", [ddp_step, fsdp_step])
@pytest.mark.parametrize(
    ("slowdowns", "error_s", "names"),
    [({}, 0.003, []), ({}, 0.3, []), ({0: 0.2}, 0.3, []), ({0: 0.2}, 0.0003, ["t-0"])],
)
def test_nothing_is_named_below_the_error_of_the_clocks(step, slowdowns, error_s, names):
    def read_two_hosts(job):
        near = {f"t-{rank}": job.read_recorder(rank) for rank in (0, 1, 2)}
        far = {"t-3": job.read_recorder(3, clock_ahead_s=3600 + error_s)}
        return {"h1": HostArrivals(near), "h2": HostArrivals(far, 3600, error_s)}

    assert list(SimulatedJob(slowdowns=slowdowns).run(step, read_hosts=read_two_hosts)) == names


def test_nobody_is_named_in_place_of_a_slow_rank_that_has_not_answered():
    def read_without_rank_1(job):
        hosts = job.read_hosts()
        del hosts["h1"].workers["t-1"]
        return hosts

    job = SimulatedJob(slowdowns={1: 0.2})
    assert job.run(tensor_and_data_parallel_step, read_hosts=read_without_rank_1) == {}


def test_a_rank_0_that_fetches_samples_for_all_is_not_slow():
    def fetch_and_step(job):
        job.clocks[0] += 2
        job.meet("broadcast", 100)
        ddp_step(job)

    assert SimulatedJob().run(fetch_and_step) == {}
    assert list(SimulatedJob(slowdowns={0: 0.4}).run(fetch_and_step)) == ["t-0"]


def test_a_group_of_several_roles_has_no_slow_rank():
    def read_two_roles(job):
        workers = {"t-0": job.read_recorder(0), "rollout-0": job.read_recorder(1)}
        return {"h1": HostArrivals(workers)}

    job = SimulatedJob(2, slowdowns={1: 0.5})
    assert job.run(plain_step, read_hosts=read_two_roles) == {}


@pytest.mark.parametrize(("max_count", "names"), [(100, ["t-1"]), (12, [])])
def test_a_part_of_the_recorders_is_enough_if_it_holds_some_steps(max_count, names):
    def read_newest(job):
        workers = job.read_hosts()["h1"].workers
        newest = {name: select_newest(groups, max_count) for name, groups in workers.items()}
        assert sum(len(arrivals.entered_at) for arrivals in newest["t-0"]) == max_count
        return {"h1": HostArrivals(newest)}

    job = SimulatedJob(slowdowns={1: 0.2})
    assert list(job.run(tensor_and_data_parallel_step, read_hosts=read_newest)) == names


def test_a_finding_is_dropped_when_the_steps_end():
    job = SimulatedJob(slowdowns={1: 0.2})
    job.run(plain_step)
    assert list(job.run(plain_step, windows=1, steps_per_window=0)) == ["t-1"]
    assert job.run(plain_step, windows=1, steps_per_window=0) == {}


@pytest.mark.parametrize(("delay_s", "names"), [(0.2, ["t-2"]), (0.005, [])])
def test_with_nccl_a_late_cpu_counts_once_in_a_step(delay_s, names):
    def launch_without_blocking(job):
        job.clocks[2] += delay_s
        for operation in ["all_gather"] * 20 + ["all_gather", "reduce_scatter"] * 20:
            job.compute(0.016)
            job.meet(operation, 1000, blocks=False)
        job.meet("all_reduce", 1)  # The loss is read, for which the CPU waits.

    job = SimulatedJob(backend="nccl")
    assert list(job.run(launch_without_blocking)) == names
    assert ["a slow GPU is not seen" in note for note in job.history.slowness.notes] == [
        True for _ in names
    ]
