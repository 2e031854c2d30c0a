"""`WorkerGroup`: who gets what by each kind of call, and what is refused before anybody is called.

The group is the real one. Only its processes are replaced, by workers on a memory network.
"""

import queue

import pytest

from runtime import MisuseError, NamedSharding, VirtualCluster, WorkerGroup
from runtime.api import implicit_job
from runtime.cluster.balancing import Balancer
from runtime.cluster.group import _parse_memory_limit
from runtime.errors import NotExposedError, WorkerFailureError
from tests.unit.cluster.support import PATIENCE_S, ROLE, Worker

GRID = NamedSharding([[0, 1], [2, 3]], ["dp", "tp"])
SINGLE = [[0], [1], [2], [3]]
TIED = [[0, 1], [2, 3]]


class RunningSupervisor:
    """Stands for the supervisor of a group whose workers run, and share no process group."""

    methods = frozenset(Worker.METHODS)

    def __init__(self, caller):
        self.caller = caller

    def ensure_callable(self, only_rank=None):
        pass

    def ensure_some_callable(self, targets):
        pass

    def mark_stranded(self, ranks):
        return False


def group_of(ranks, tied=SINGLE, grid=None, balances=False, gives_futures=False):
    """Return a group as its constructor leaves it, without starting a job."""
    group = WorkerGroup.__new__(WorkerGroup)
    group.name = ROLE
    group.world_size = len(ranks.workers)
    group.sharding_annotations = grid
    group._tied_ranks = tied
    group._balances_load = balances
    group._returns_futures = gives_futures
    group._supervisor = RunningSupervisor(ranks.caller)
    group._balancer = Balancer(ranks.caller, "round_robin")
    return group


@pytest.fixture(autouse=True)
def _no_job(monkeypatch):
    def fail(*args):
        pytest.fail("a job would be started")

    monkeypatch.setattr(implicit_job, "join", fail)


def test_single_data_goes_to_all_with_its_keywords_and_timeout_is_one_of_them(ranks):
    results = group_of(ranks).run_all_workers_single_data("echo", "x", timeout=0)
    assert results == [(rank, "x", {"timeout": 0}) for rank in range(4)]


def test_get_results_takes_the_group_as_in_nemo_rl(ranks):
    group = group_of(ranks)
    future = group.run_all_workers_single_data_async("echo")
    assert future.get_results(group) == [(0,), (1,), (2,), (3,)]


def test_rank_0_only_axes_call_only_the_first_on_those_axes(ranks):
    group = group_of(ranks, grid=GRID)
    assert group.run_all_workers_single_data("echo", run_rank_0_only_axes=["tp"]) == [(0,), (2,)]
    results = group.run_all_workers_multiple_data("echo", ["a", "b"], run_rank_0_only_axes=["dp"])
    assert results == [(0, "a"), (1, "b")]
    assert ranks.count_calls() == [2, 1, 1, 0]


@pytest.mark.parametrize("tied", [SINGLE, TIED])
def test_as_many_items_as_workers_go_one_to_each(ranks, tied):
    results = group_of(ranks, tied).run_all_workers_multiple_data("echo", list("abcd"))
    assert results == [(0, "a"), (1, "b"), (2, "c"), (3, "d")]


def test_tied_workers_share_an_item_and_the_first_gives_the_result(ranks):
    results = group_of(ranks, TIED).run_all_workers_multiple_data("echo", ["a", "b"])
    assert results == [(0, "a"), (2, "b")]
    assert [worker.calls for worker in ranks.workers] == [[("a",)], [("a",)], [("b",)], [("b",)]]


def test_keywords_that_are_lists_are_shared_out_and_common_ones_go_to_all(ranks):
    group = group_of(ranks, TIED)
    results = group.run_all_workers_multiple_data("echo", x=[1, 2], common_kwargs={"lr": 3})
    assert results == [(0, {"x": 1, "lr": 3}), (2, {"x": 2, "lr": 3})]


@pytest.mark.parametrize("count", [0, 1, 4, 7])
def test_load_balancing_takes_any_number_of_items_and_keeps_tied_workers_together(ranks, count):
    group = group_of(ranks, TIED, balances=True)
    results = group.run_all_workers_multiple_data("echo", range(count))
    assert [item for _, item in results] == list(range(count))
    assert sum(ranks.count_calls()) == 2 * count


def test_with_load_balancing_an_error_has_the_other_results_by_item(ranks):
    group = group_of(ranks, TIED, balances=True)
    with pytest.raises(WorkerFailureError) as raised:
        group.run_all_workers_multiple_data("divide", [1, 2, 0, 4, 6])
    assert raised.value.partial == {0: 12, 1: 6, 3: 3, 4: 2}


def test_sharded_data_gives_a_future_with_one_result_for_each_shard(ranks):
    group = group_of(ranks, grid=GRID)
    future = group.run_all_workers_sharded_data(
        "echo",
        ["a", "b"],
        in_sharded_axes=["dp"],
        replicate_on_axes=["tp"],
        output_is_replicated=["tp"],
    )
    assert group.get_all_worker_results(future) == [(0, "a"), (2, "b")]
    assert ranks.count_calls() == [1, 1, 1, 1]


def test_one_worker_is_called_by_its_rank(ranks):
    group = group_of(ranks)
    assert group.run_single_worker_single_data("echo", 3, "x") == (3, "x")
    assert group.run_rank_0("echo", "y") == (0, "y")
    assert group.run_rank_0_async("echo", "z").result(PATIENCE_S) == (0, "z")
    assert ranks.count_calls() == [2, 0, 0, 1]


def test_submit_calls_the_tied_workers_that_the_strategy_chooses(ranks):
    group = group_of(ranks, TIED)
    futures = [group.submit("echo", item) for item in "abc"]
    assert [future.result(PATIENCE_S) for future in futures] == [(0, "a"), (2, "b"), (0, "c")]
    assert ranks.count_calls() == [2, 2, 1, 1]


def test_with_async_communication_the_sync_calls_give_futures(ranks):
    group = group_of(ranks, gives_futures=True)
    future = group.run_all_workers_single_data("hold")
    assert not future.done()
    ranks.release(0, 1, 2, 3)
    assert group.get_all_worker_results(future) == [0, 1, 2, 3]


@pytest.mark.parametrize("balances", [False, True])
def test_an_unknown_method_is_refused_with_the_nearest_name(ranks, balances):
    group = group_of(ranks, balances=balances)
    with pytest.raises(NotExposedError, match=r"no public method 'ecko'.*did you mean.*echo"):
        group.run_all_workers_multiple_data("ecko", range(4))


@pytest.mark.parametrize(
    ("call", "arguments", "words"),
    [
        ("run_all_workers_multiple_data", [[1, 2, 3]], "3 items for 4 workers.*load_balancing"),
        ("run_all_workers_sharded_data", [[1, 2]], "has no axes"),
        ("run_single_worker_single_data", [4], "worker_idx=4: policy has 4 workers"),
        ("run_single_worker_single_data", [-1], "worker_idx=-1"),
    ],
)
def test_a_wrong_call_is_refused_before_any_worker_is_called(ranks, call, arguments, words):
    with pytest.raises(MisuseError, match=words):
        getattr(group_of(ranks), call)("echo", *arguments)
    assert ranks.count_calls() == [0, 0, 0, 0]


def test_a_future_as_an_argument_arrives_as_its_value(ranks):
    group = group_of(ranks)
    future = group.run_rank_0_async("echo", "x")
    results = group.run_all_workers_single_data("echo", future)
    assert results == group.run_all_workers_single_data("echo", future.result())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"load_balancing_strategy": "fastest"}, "choose from 'round_robin', 'least_loaded'"),
        ({"enable_gradient_compression": "int8"}, "choose from .*'powersgd'"),
        ({"restart_on_failure": True, "max_restarts": -1}, "max_restarts=-1"),
        ({"max_restarts": 5}, "add restart_on_failure=True"),
        ({"memory_limit": "much"}, "write it as '8GB'"),
        ({"memory_limit": 8}, "write it as '8GB'"),
        ({"memory_limit": "-1GB"}, "write it as '8GB'"),
    ],
)
def test_a_wrong_option_is_refused_before_a_job_is_started(options, words):
    with pytest.raises(MisuseError, match=words):
        WorkerGroup(VirtualCluster([1]), "models:Policy", **options)


def test_with_async_communication_an_error_that_nobody_reads_is_logged(ranks, monkeypatch, caplog):
    logged = queue.SimpleQueue()
    monkeypatch.setattr("runtime.cluster.group._LOG_UNSEEN_ERROR_AFTER_S", 0)
    monkeypatch.setattr(caplog.handler, "emit", logged.put)
    future = group_of(ranks, gives_futures=True).run_rank_0("divide", 0)
    assert "ZeroDivisionError" in logged.get(timeout=PATIENCE_S).getMessage()
    assert isinstance(future.exception(), WorkerFailureError)


def test_the_cluster_comes_first_and_then_a_class():
    with pytest.raises(MisuseError, match="takes a VirtualCluster first"):
        WorkerGroup(Worker, VirtualCluster([1]))
    with pytest.raises(MisuseError, match="give a class"):
        WorkerGroup(VirtualCluster([1]), object())


@pytest.mark.parametrize(
    ("limit", "size"),
    [("8GB", 8 << 30), ("8 gib", 8 << 30), ("1.5G", 3 << 29), ("512MiB", 1 << 29), (1 << 30,) * 2],
)
def test_the_units_of_a_memory_limit_are_powers_of_two(limit, size):
    assert _parse_memory_limit(limit) == size


def test_a_variable_whose_name_is_no_text_is_refused():
    with pytest.raises(MisuseError, match="names are text"):
        WorkerGroup(VirtualCluster([1]), "models:Policy", env_vars={1: "a"})
