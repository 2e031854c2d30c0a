"""The ranks of a real process group stay in step, or refuse calls until they are restarted."""

from textwrap import dedent

import pytest

HEAD = """
import concurrent.futures, os, pickle, signal, time
from unittest import mock
import torch
import runtime
from pytest import raises
from runtime import RoleGroup, VirtualCluster, WorkerFailureError, WorkerGroup

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)

class Trainer:
    def __init__(self):
        self.rank = int(os.environ["RANK"])
        self.steps = []

    def hold(self, path, ranks):
        if self.rank in ranks:
            wait_for(path)

    def step(self, number, fails_before=(), fails_after=(), waits=True):
        self.steps.append(number)
        if self.rank in fails_before:
            raise ValueError("a bad batch")
        total = torch.tensor([float(number)])
        open(f"begun-{number}", "w").close()
        # Without waiting it is as with NCCL, whose collectives only queue up on the GPU.
        self.work = torch.distributed.all_reduce(total, async_op=not waits)
        if self.rank in fails_after:
            raise ValueError("a bad loss")
        return total.item() / 2

    async def async_step(self, *args):
        return self.step(*args)

    def evaluate(self, path):
        if self.rank == 1:
            raise ValueError("a bad sample")
        wait_for(path)

    def stream_steps(self, *args):
        yield self.step(*args)

    def join(self):
        runtime.cluster.init_process_group()

    def get_steps(self):
        return self.steps

group = WorkerGroup(VirtualCluster([2], communication_backend="gloo"), Trainer)
call = group.run_all_workers_single_data
send = group.run_all_workers_single_data_async
"""


@pytest.fixture
def run(write, shell):
    return lambda code: shell(f"python {write('t.py', HEAD + dedent(code))}")


def test_a_group_goes_on_while_its_ranks_are_in_step(run):
    run("""
    # Errors of all ranks, or behind the collective, with the next step sent ahead.
    for options in ({"fails_before": [0, 1]}, {"fails_after": [0, 1]}, {"fails_after": [1]}):
        failing, ahead = send("step", 1, **options), send("step", 2)
        raises(WorkerFailureError, failing.result).match("a bad")
        assert ahead.result() == [2, 2]

    # An error in a method without collectives, while the other rank is still at work.
    failing, ahead = send("evaluate", "evaluated"), send("step", 3)
    raises(WorkerFailureError, failing[1].result)
    open("evaluated", "w").close()
    assert ahead.result() == [3, 3]

    # Ctrl-C meets a step that only rank 0 has begun: both run it.
    def press_ctrl_c(*_):
        if os.path.exists("begun-4"):
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise KeyboardInterrupt
    send("hold", "pressed", [1])
    signal.signal(signal.SIGALRM, press_ctrl_c)
    signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
    raises(KeyboardInterrupt, call, "step", 4)
    open("pressed", "w").close()
    assert call("step", 5) == [5, 5]

    # Steps that no rank has begun run in none. One that is cancelled for one rank runs in all.
    send("hold", "cancelled", [0, 1])
    first, second, third = send("step", 6), send("step", 7), send("step", 8)
    assert second.cancel() and first.cancel() and third[1].cancel()
    # Ask twice, since a worker may answer once before its tasks for the cancellations have run.
    group.get_resource_usage()
    group.get_resource_usage()
    open("cancelled", "w").close()
    assert third[0].result() == 8
    assert [steps[-4:] for steps in call("get_steps")] == [[3, 4, 5, 8]] * 2

    # A call gives up on a rank that stays in it long after another has raised. That rank may be in
    # a collective, so the group refuses calls until it has finished.
    with mock.patch("runtime.cluster.lockstep.AFTER_ERROR_S", 0.01):
        failing = send("evaluate", "given up")
        raises(WorkerFailureError, failing.result).match("is still in the call")
    raises(WorkerFailureError, call, "step", 9).match("workers still wait in a call")
    open("given up", "w").close()
    failing[0].result()
    assert call("step", 9) == [9, 9]
    assert group.restart_failed_workers() == []
    """)


def test_ranks_that_are_out_of_step_refuse_calls_until_a_restart(run):
    run("""
    class Unreadable:
        def __reduce__(self):
            return int, ("no number",)

    for method, fail in [
        ("step", lambda: send("step", 10, [1])),
        ("async_step", lambda: send("async_step", 10, [1])),
        ("step", lambda: send("step", 10, [1], waits=False)),
        ("step", lambda: group.run_all_workers_multiple_data_async("step", [10, Unreadable()])),
    ]:
        failing = fail()
        try:
            ahead = send(method, 20)
        except WorkerFailureError:
            ahead = []
        for future in concurrent.futures.as_completed(ahead):
            raises(WorkerFailureError, future.result).match("out of step.*failed in rank 1")
        raises(WorkerFailureError, call, "step", 30).match("restart_failed_workers")
        raises(WorkerFailureError, group.workers[1].call("get_steps").result)
        assert 15 not in raises(WorkerFailureError, failing.result).value.partial.values()
        assert group.restart_failed_workers() == [0, 1]
        assert call("step", 40) == [40, 40]

    # The group as a role is guarded, too, and gives a role's errors.
    workers = group.workers.options(timeout=60, return_exceptions=True)
    failing, ahead = workers.call("step", 10, [1]), workers.call("step", 20)
    assert [type(error) for error in ahead.result()] == [WorkerFailureError] * 2
    assert isinstance(failing.result()[1], ValueError)
    assert group.restart_failed_workers() == [0, 1]
    assert workers.call("step", [45, 45], _scatter=True).result() == [45, 45]
    assert type(pickle.loads(pickle.dumps(group))) is RoleGroup

    # The restart comes at once after the error of a single future.
    raises(WorkerFailureError, send("step", 50, [1])[1].result).match("a bad batch")
    assert group.restart_failed_workers() == [0, 1]
    assert call("step", 60) == [60, 60]
    """)


def test_a_process_group_that_a_method_forms_is_guarded_and_a_free_rank_can_save(run):
    run("""
    group.shutdown()
    group = WorkerGroup(VirtualCluster([2]), Trainer)
    workers = group.workers
    workers.call("join").result()
    failing, ahead = workers.call("step", 10, [1]), workers.call("step", 20)
    raises(runtime.CallGroupError, ahead.result).match("out of step")
    raises(WorkerFailureError, list, workers[1].stream("stream_steps", 30)).match("out of step")

    call_one = group.run_single_worker_single_data
    assert call_one("get_steps", 1) == [10]
    raises(WorkerFailureError, call_one, "get_steps", 0).match("out of step")
    raises(WorkerFailureError, call_one, "step", 1, 40).match("has used a collective")
    """)
