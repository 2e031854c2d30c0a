"""A wait is shown at the line that has begun it, with the rule that the others may have broken."""

import pytest

from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.judging import judge
from runtime.diagnosis.wait_graph import list_waits
from runtime.diagnosis.worker_state import ThreadStack
from runtime.weights.control.messages import describe_delivery_wait, describe_update_wait
from tests.support.simulated_looks import in_library, in_user_code, make_trainers, take_looks

C10D = "torch/distributed/distributed_c10d.py"


@pytest.mark.parametrize(
    ("operation", "function"),
    [("all_reduce", "all_reduce"), ("_all_gather_base", "all_gather_into_tensor")],
)
def test_a_collective_is_placed_in_the_thread_that_is_in_it(operation, function):
    trainers = make_trainers(2)
    trainers[0].enter(operation).run("send_weights", 9, in_library(C10D, "broadcast"))
    frames = in_library(C10D, function) + in_user_code("train_step", 6)
    trainers[0].other_stacks.append(ThreadStack("training", frames, thread=2))
    [wait] = list_waits(take_looks(trainers)[-1])
    assert wait.frame.function == "train_step"


@pytest.mark.parametrize("awaited_rank", range(2))
def test_a_save_that_waits_for_another_rank_says_that_all_must_save(awaited_rank):
    trainers = make_trainers(2)
    trainers[0].wait("checkpoint", [f"trainer-{awaited_rank}"])
    [wait] = list_waits(take_looks(trainers)[-1])
    assert ("every rank must call save()" in wait.detail) == (awaited_rank == 1)
    assert ("alone=True" in wait.detail) == (awaited_rank == 1)
    assert ("keep=" in wait.detail) == (awaited_rank == 1)


@pytest.mark.parametrize("describe", [describe_delivery_wait, describe_update_wait])
def test_a_publish_that_waits_says_that_the_receivers_must_update(describe):
    trainers = make_trainers(2)
    trainers[0].wait("weights", ["trainer-1"], what=describe("policy").what)
    [wait] = list_waits(take_looks(trainers)[-1])
    assert ("update()" in wait.detail) == (describe is describe_delivery_wait)


def test_a_queue_without_an_owner_is_named_beside_those_that_exist():
    trainers = make_trainers(2)
    trainers[0].wait("other", [], "queue 'sample'", queue="sample")
    trainers[1].queues.append(QueueLevel("samples", "trainer-1", 0, 64))
    [wait] = judge(take_looks(trainers), ["trainer"]).waits
    assert "no owner" in wait.detail
    assert "the queues that exist are 'samples'" in wait.detail


def test_a_wait_under_runtime_run_is_placed_at_its_await():
    trainers = make_trainers(2)
    idle_loop = in_library("runtime/calls/loops/prompt_loop.py", "_sleep_until_event")
    borrowing = in_library("runtime/calls/loops/user_loop.py", "_run_until_complete")
    trainers[0].run("<module>", 20, idle_loop + borrowing).wait("barrier", ["trainer-1"], thread=0)
    trainers[0].other_stacks.append(ThreadStack("task", in_user_code("main", 6), is_task=True))
    [wait] = judge(take_looks(trainers), ["trainer"]).waits
    assert wait.frame.function == "main"
