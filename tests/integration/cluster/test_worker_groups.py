"""Clusters and worker groups, driven by real programs."""

import re
from textwrap import dedent

import pytest

from tests.support.group_script import HEAD


@pytest.fixture
def run(write, shell):
    return lambda code, how="python": shell(f"{how} {write('t.py', HEAD + dedent(code))}")


def test_the_forms_of_a_call(run):
    run("""
    decorated = lambda run: lambda method: functools.wraps(method)(lambda self: run(method(self)))
    class Tied(W):
        def set_weights(self, weights):
            time.sleep(0.2)
            self.weights = weights
        @runtime.rpc(concurrency=1)
        async def generate(self):
            weights, self.weights = self.weights, "in use"
            await asyncio.sleep(0.05)
            self.weights = weights
            return weights
        @decorated(lambda coroutine: coroutine)
        async def passed_on(self):
            return self.rank
        @decorated(asyncio.run)
        async def finished(self):
            return self.rank
        @staticmethod
        def configure_worker(num_gpus, bundle_indices):
            return None, {"GPUS": num_gpus}, {"tied": bundle_indices}, None
    cluster = VirtualCluster([2, 0, 2], monitor_memory=True)
    g = WorkerGroup(
        cluster,
        Tied,
        sharding_annotations=NamedSharding([[0, 1], [2, 3]], ["dp", "tp"]),
        bundle_indices_list=[(0, [0, 1]), (1, [0, 1])],
    )
    g.run_rank_0_async("set_weights", "new")
    g.run_rank_0_async("passed_on").cancel()
    answers = [g.run_rank_0_async("generate") for _ in range(3)]
    assert [answer.result() for answer in answers] == ["new"] * 3
    single, multiple, sharded = (
        g.run_all_workers_single_data,
        g.run_all_workers_multiple_data,
        g.run_all_workers_sharded_data,
    )
    for wrong in [
        lambda: single("eco"),
        lambda: single("echo", run_rank_0_only_axes=["x"]),
        lambda: multiple("echo", [1]),
        lambda: multiple("echo", a="abcd"),
        lambda: sharded("echo", [1, 2], in_sharded_axes=["dp"], replicate_on_axes=["dp"]),
        lambda: multiple("echo", [1, socket.socket()]),
        lambda: sharded("echo", [[1, 2], [3]], in_sharded_axes=["dp", "tp"]),
    ]:
        raises(RuntimeFault, wrong)
    assert each(g, lambda w: (w.calls, w.tied)) == [
        (0, (0, [0, 1])),
        (0, None),
        (0, (1, [0, 1])),
        (0, None),
    ]
    assert ["".join(env(g, name)) for name in ("GPUS", "NODE_RANK", "LOCAL_RANK")] == [
        "0000",
        "0011",
        "0101",
    ]
    assert single("passed_on") == single("finished") == [0, 1, 2, 3]
    assert single("echo", x=5, run_rank_0_only_axes=["tp"]) == [(0, 5), (2, 5)]
    assert multiple("echo", [7, 8], x=5) == [(0, 7, 5), (2, 8, 5)]
    assert multiple("echo", x=range(4), common_kwargs={"y": 9}) == [(n, 9, n) for n in range(4)]
    assert sharded("echo", [[1, 2], [3, 4]], in_sharded_axes=["tp", "dp"]).result() == [
        (0, 1),
        (2, 2),
        (1, 3),
        (3, 4),
    ]
    dummies = sharded("echo", x=[7, 8], in_sharded_axes=["dp"], make_dummy_calls_to_free_axes=True)
    assert dummies.result() == [(0, 7), (2, 8)] and (3, None) in [
        future.result() for future in dummies.futures
    ]
    assert [g.submit("echo").result() for _ in range(3)] == [(0,), (2,), (0,)]
    raises(WorkerFailureError, g.submit("do", lambda w: 1 / (1 - w.rank % 2)).result)
    async def both():
        return await asyncio.gather(
            g.run_rank_0_async("echo"), g.run_all_workers_multiple_data_async("echo", [1, 2])
        )
    assert asyncio.run(both()) == [(0,), [(0, 1), (2, 2)]]
    assert (
        g.get_resource_usage()[3].memory_bytes > 1e6
        and g.get_worker_status()[3].metrics["memory_gib"]
    )

    pool = WorkerGroup(
        VirtualCluster([2]), W, enable_load_balancing=True, load_balancing_strategy="least_loaded"
    )
    assert each(pool, lambda _, other: other[3].call("echo").result(), g) == [(3,), (3,)]
    pool.submit("do", lambda _: time.sleep(999))
    assert pool.run_all_workers_multiple_data("echo", range(5)) == [(1, n) for n in range(5)]
    until(lambda: pool.detect_stuck_workers(0.1) == [0])
    assert "time.sleep(999)" in pool.stuck_report(0)[0]
    later = WorkerGroup(
        cluster,
        W,
        workers_per_node=1,
        async_communication=True,
        enable_load_balancing=True,
        load_balancing_strategy="random",
    )
    assert [future.result() for future in later.run_all_workers_single_data("echo")] == [(0,), (1,)]
    assert [n for _, n in later.run_all_workers_multiple_data("echo", range(9)).result()] == list(
        range(9)
    )
    error = raises(
        WorkerFailureError,
        later.run_all_workers_multiple_data("do", [id, lambda _: "ok", len, lambda _: "ok"]).result,
    ).value
    assert (sorted(error.partial), error.partial[3]) == ([0, 1, 3], "ok")
    assert not pool.shutdown("echo", timeout=0.1) and g.shutdown("echo")
    raises(Closed, single, "echo")
    """)


@pytest.mark.parametrize("how", ["python", "peer-runtime launch"])
def test_gpus_and_ports(run, how):
    run(
        """
    with (
        VirtualCluster([2], gpu_ids=[3, 0], name="first") as one,
        VirtualCluster([1, 1], max_colocated_worker_groups=2) as two,
    ):
        a, b = WorkerGroup(one, W, workers_per_node=1), WorkerGroup(one, W, name_prefix="b")
        assert env(a) + env(b) == ["7", "4"]
        colocated = [WorkerGroup(two, W), WorkerGroup(two, W)]
        assert env(colocated[0]) == env(colocated[1]) == ["5", "6"]
        for cluster, words in [
            (one, "W, b has"),
            (two, "is 2"),
            (VirtualCluster([1]), "first holds 2"),
        ]:
            raises(ResourceInsufficientError, WorkerGroup, cluster, W).match(words)
        a.shutdown(), b.shutdown()
        raises(WorkerFailureError, WorkerGroup, one, WorkerBuilder(W, 1, 2)).match("constructor")
        raises(WorkerFailureError, WorkerGroup, one, "fractions:Fraction.from_float").match(
            "WorkerBuilder"
        )
        assert env(WorkerGroup(one, W, bundle_indices_list=[(0, [0, 1])])) == ["7,4", "4,7"]
        address = one.get_master_address_and_port()
        raises(OSError, socket.socket().bind, address)
        assert socket.create_server(address) and address != one.get_master_address_and_port()
    first = WorkerGroup(VirtualCluster([1]), W)
    assert env(first) == ["4"]
    assert [
        node.gpu_ids
        for node in VirtualCluster([1, 2], gpu_ids=[[2], [3, 1]]).get_placement_groups()
    ] == [("6",), ("7", "5")]
    """,
        f"CUDA_VISIBLE_DEVICES=4,5,6,7 {how}",
    )


def test_deaths(run):
    run("""
    def die(w):
        if w.rank == 1:
            print("last words", flush=True)
            os.kill(os.getpid(), 9)
        until(lambda: w.rank == 0 or os.path.exists("go"))
        return w.rank
    g = WorkerGroup(cluster := VirtualCluster([3]), W, memory_limit="150 mb")
    pids, error = each(g, lambda _: os.getpid()), raises(WorkerFailureError, each, g, die).value
    assert error.failures[0][1:5] == (1, "localhost", "SIGKILL", ("last words",)), error.failures
    os.mkdir("go")
    until(lambda: error.partial == {0: 0, 2: 2})
    assert [g.restart_failed_workers(), g.restart_failed_workers()] == [[1], []]
    assert each(g, lambda _: os.getpid() in pids) == [True, False, True]
    error = raises(WorkerFailureError, each, g, lambda w: 2 // w.rank).value
    assert isinstance(error.__cause__, ZeroDivisionError) and error.partial == {1: 2, 2: 1}
    raises(
        WorkerFailureError, g.run_rank_0, "do", lambda _: (b"x" * (200 << 20), time.sleep(99))
    ).match("memory_limit")

    g.run_single_worker_single_data(
        "do", 1, lambda _: runtime.CheckpointManager("c").save(1, 1).step
    )
    assert not g.shutdown()

    g = WorkerGroup(cluster, W, restart_on_failure=True, max_restarts=2)
    # The job would fail for the lost step, unless the new group saves it.
    each(g, lambda _: runtime.CheckpointManager("c").save(1, 1).committed.result())
    for _ in range(3):
        assert len(g.run_all_workers_single_data("echo")) == 3
        raises(WorkerFailureError, each, g, die)
    raises(WorkerFailureError, g.run_all_workers_single_data, "echo")
    """)


def test_a_process_group_compresses_gradients_and_restarts_as_one(run):
    run("""
    import torch
    def gradient(w):
        model = runtime.cluster.ddp(torch.nn.Linear(1, 1))
        model(torch.tensor([1.001])).backward()
        return model.module.weight.grad.item(), runtime.BatchedDataDict(
            x=torch.ones(w.rank + 1)
        ).all_gather().size
    g = WorkerGroup(
        VirtualCluster([2], communication_backend="nccl"), W, enable_gradient_compression=True
    )
    for fault in (lambda: os._exit(3), lambda: 1 / 0):
        raises(
            WorkerFailureError,
            each,
            g,
            lambda w: fault() if w.rank else torch.distributed.barrier(),
        )
        raises(WorkerFailureError, each, g, id)
        assert g.restart_failed_workers() == [0, 1]
    assert each(g, gradient) == [(1.0, 3)] * 2
    """)


def test_settings_of_torch_reach_async_methods_and_a_missing_gpu_is_explained(run):
    run("""
    import torch
    torch.set_default_dtype(torch.bfloat16)
    class Engine:
        def __init__(self):
            torch.set_grad_enabled(False)
        async def describe(self):
            return torch.ones(1).dtype, torch.is_grad_enabled()
        def use_other_gpu(self):
            raise RuntimeError("CUDA error: invalid device ordinal")
    g = WorkerGroup(VirtualCluster([1]), Engine)
    assert g.run_rank_0("describe") == (torch.bfloat16, False)
    error = raises(WorkerFailureError, g.run_all_workers_single_data, "use_other_gpu").value
    assert "rank_based_gpu_selection=True" in error.__cause__.remote_traceback
    """)


def test_the_example_learns(write, shell):
    # On all 7,695 questions, the warm-up alone would take a minute.
    program = """
        from examples.grpo import one_program, problems, settings

        one_program.list_questions = lambda held_out: problems.list_questions(held_out)[:64]
        one_program.SETTINGS = settings.Settings(warm_reward=0.1, warm_batch=8, groups=32)
        one_program.main(steps=30)
        """
    output = shell(f"python {write('few_questions.py', program)}")
    first, *_, last = map(float, re.findall(r"mean reward (.*)", output))
    assert last > first + 0.1
