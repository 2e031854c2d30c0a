"""Slow ranks are found in the arrivals of simulated training jobs, and healthy jobs have none."""

import weakref

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.diagnosis.rank_blocks import fold_ranks
from runtime.diagnosis.slowness.arrival_times import (
    AgentOnHost,
    ClockOffset,
    WorldSummary,
    merge_times,
    pack_times,
)
from runtime.diagnosis.slowness.host_waits import HostReading
from runtime.diagnosis.slowness.rank_waits import JobReading, MeasuredStep
from runtime.diagnosis.slowness.slow_ranks import SlowRankHistory, describe_slow_rank
from runtime.diagnosis.worker_state import Arrivals, ProcessGroupState
from tests.support.simulated_arrivals import (
    HostArrivals,
    SimulatedJob,
    barrier_step,
    ddp_step,
    fsdp_step,
    plain_step,
    tensor_and_data_parallel_step,
)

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

    job = SimulatedJob(slowdowns=slowdowns)
    assert list(job.run(step, read_hosts=read_two_hosts)) == names
    if error_s != 0.003:
        assert any("clocks" in note for note in job.history.slowness.notes) == (not names)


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


def read_hosts_of(size):
    """Return a function that reads a job whose hosts have `size` ranks each."""

    def read_hosts(job):
        hosts = {}
        for rank in job.everybody:
            host = hosts.setdefault(f"h{rank // size}", HostArrivals({}))
            host.workers[f"t-{rank}"] = job.read_recorder(rank)
        return hosts

    return read_hosts


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("host_size", [1, 2, 3])
def test_the_delays_do_not_depend_on_how_the_ranks_are_divided_among_hosts(step, host_size):
    def fetch_and_step(job):
        job.clocks[0] += 2
        job.meet("broadcast", 100)
        step(job)

    on_one_host = SimulatedJob(slowdowns={1: 0.5}).run(fetch_and_step)
    job = SimulatedJob(slowdowns={1: 0.5})
    assert job.run(fetch_and_step, read_hosts=read_hosts_of(host_size)) == on_one_host
    assert list(on_one_host) == ["t-1"]


@pytest.mark.parametrize("host_size", [1, 4])
def test_a_group_of_which_one_member_has_no_record_is_ignored(host_size):
    def step(job):
        job.clocks[1] += 0.5
        job.meet("all_reduce", 10, (0, 1, 2, 3))
        job.clocks[4] += 0.5
        plain_step(job)

    def read_without_small_group_of_rank_2(job):
        hosts = read_hosts_of(host_size)(job)
        del hosts[f"h{2 // host_size}"].workers["t-2"][0]
        return hosts

    assert "t-1" in SimulatedJob(5).run(step)
    assert SimulatedJob(5).run(step, read_hosts=read_without_small_group_of_rank_2) == {}


@pytest.mark.parametrize(
    ("first_numbers", "roles"),
    [((1, 1), []), ((1, None), []), ((500, 510), ["t"]), ((500, 900), ["t"])],
)
def test_recorders_that_are_too_small_are_noticed_also_if_they_do_not_overlap(first_numbers, roles):
    hosts = {}
    for rank, first in enumerate(first_numbers):
        groups = {}
        if first is not None:
            numbers = range(first, first + 100)
            groups["g"] = pack_times(fold_ranks((0, 1)), numbers, numbers, numbers)
        summary = WorldSummary({f"t-{rank}": rank}, groups, 0.0, [], [], 0.0)
        hosts[AgentOnHost(f"h{rank}", f"agent-{rank}")] = {"world": summary}
    assert JobReading(hosts, {}).list_roles_without_steps() == roles


def test_a_slow_loader_is_named_among_1024_ranks_whose_steps_have_many_collectives():
    def load_and_step(job):
        job.clocks[5] += 0.25
        job.compute(1)
        for operation in ["all_gather"] * 32 + ["all_gather", "reduce_scatter"] * 32:
            job.meet(operation, 1000, blocks=False)
        job.meet("all_reduce", 1)

    job = SimulatedJob(1024, jitter=0.01, backend="nccl")
    named = job.run(load_and_step, steps_per_window=3, read_hosts=read_hosts_of(8))
    assert named == {"t-5": pytest.approx(0.2, abs=0.02)}


def test_what_a_host_sends_does_not_grow_with_the_job():
    def count_bytes(rank_count):
        group = ProcessGroupState("0", "", fold_ranks(tuple(range(rank_count))), 0)
        entered_at = tuple((number, number / 100) for number in range(2000))
        arrivals = Arrivals(group, entered_at, (("nccl:all_reduce", 10),) * 2000)
        summary = HostReading().summarize({"t-0": [arrivals]}, ClockOffset())
        return len(msgspec.msgpack.encode(summary))

    assert count_bytes(8192) == count_bytes(256)


@given(st.lists(st.sets(st.integers(0, 12)), min_size=1, max_size=4))
def test_times_are_merged_for_the_collectives_that_all_members_have_recorded(recorded):
    parts = []
    for member, numbers in enumerate(map(sorted, recorded)):
        entries = [number + member / 8 for number in numbers]
        parts.append(pack_times((), numbers, entries, entries))

    latest = (len(parts) - 1) / 8
    expected = {number: (number, number + latest) for number in set.intersection(*recorded)}
    assert merge_times(parts).index_entries() == expected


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


def test_steps_that_no_finding_needs_are_forgotten():
    history = SlowRankHistory()
    first_steps = []
    for _ in range(5):
        window = [MeasuredStep(1, {}, 0, rank_count=2, uses_nccl=False) for _ in range(20)]
        first_steps.append(weakref.ref(window[0]))
        history.add_window({"before a restart": window})
    assert [step() is not None for step in first_steps] == [False, False, False, True, True]

    for _ in range(1000):
        history.add_window({})
    assert history.measured_until == {}
