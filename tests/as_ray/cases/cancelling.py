"""What `ray.cancel` does to the calls that a call has made, and from other processes."""

import contextlib
import os
import time

import pytest
import ray
from kit import PATIENCE_S, wait_for_exit, wait_until
from ray.exceptions import TaskCancelledError, WorkerCrashedError


@ray.remote
def stay(inside, go, ended):
    """Wait for the gate `go`, and write to the gate `ended` whether it has opened."""
    try:
        inside.open()
        go.wait()
    finally:
        ended.path.write_text("returned" if go.is_open() else "interrupted")


def call_and_wait(function, *args):
    return ray.get(function.remote(*args))


def call_and_yield(function, *args):
    yield call_and_wait(function, *args)


@ray.remote
class Parent:
    def wait(self, *args):
        return call_and_wait(*args)

    def stream(self, *args):
        yield call_and_wait(*args)

    def cancel(self, references, **options):
        ray.cancel(references[0], **options)


@ray.remote
class AsyncParent:
    async def wait(self, function, *args):
        return await function.remote(*args)


def read_when_written(gate):
    wait_until(lambda: gate.is_open() and gate.path.read_text(), f"{gate.path.name} is written")
    return gate.path.read_text()


@pytest.mark.parametrize("kind", ["task", "generator", "method", "stream", "async", "grandchild"])
def test_the_calls_of_a_cancelled_call_are_cancelled_too(kind, gate):
    inside = gate("inside")
    ended = gate("ended")
    args = [stay, inside, gate("go"), ended]
    if kind == "task":
        call = ray.remote(call_and_wait).remote(*args)
    elif kind == "generator":
        call = ray.remote(call_and_yield).remote(*args)
    elif kind == "grandchild":
        task = ray.remote(call_and_wait)
        call = task.remote(task, *args)
    else:
        actor = (AsyncParent if kind == "async" else Parent).remote()
        call = (actor.stream if kind == "stream" else actor.wait).remote(*args)
    inside.wait()
    ray.cancel(call)
    assert read_when_written(ended) == "interrupted"


def test_they_go_on_if_the_cancellation_is_not_recursive(gate):
    inside = gate("inside")
    go = gate("go")
    ended = gate("ended")
    call = ray.remote(call_and_wait).remote(stay, inside, go, ended)
    inside.wait()
    ray.cancel(call, recursive=False)
    with pytest.raises(TaskCancelledError):
        ray.get(call)
    time.sleep(0.3)  # A cancellation would have time to arrive.
    go.open()
    assert read_when_written(ended) == "returned"


def test_another_process_can_cancel_a_task_by_force(gate):
    inside = gate("inside")

    @ray.remote
    def ignore_interruptions():
        inside.path.write_text(str(os.getpid()))
        while True:
            with contextlib.suppress(KeyboardInterrupt):
                time.sleep(PATIENCE_S)

    call = ignore_interruptions.remote()
    pid = int(read_when_written(inside))
    ray.get(Parent.remote().cancel.remote([call], force=True))
    wait_for_exit(pid)
    with pytest.raises((TaskCancelledError, WorkerCrashedError)):
        ray.get(call)
