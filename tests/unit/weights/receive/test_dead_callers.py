"""End a handler's wait for a version when its caller has died, and it holds up other calls."""

from functools import partial

import pytest

from runtime import PeerLostError, RoleGroup
from runtime.weights.receive import update_waits
from tests.unit.control.threaded_job import WAIT_S, wait_until
from tests.unit.weights.small_engine import Engine, make_weights


def start_engines(job, count):
    """Return engines with version 1 whose sync handler waits for a step, and its errors."""
    job.open_sender("trainer-0", make_weights(1), ranks=[0]).publish(1)
    engines = [Engine(job, f"near-{rank}", replica=list(range(count))) for rank in range(count)]
    errors = []

    def generate(engine, step):
        try:
            return engine.update(min_version=step)
        except PeerLostError as error:
            errors.append(str(error))
            raise

    for engine in engines:
        engine.worker.export("generate", partial(generate, engine))
    return engines, errors


def call(job, caller, engines, step):
    return job[caller].run(lambda: RoleGroup("near")[: len(engines)].call("generate", step))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("dies_first", [False, True])
def test_the_wait_ends_once_the_caller_is_dead_and_a_call_is_queued(
    job, monkeypatch, ranks, dies_first
):
    monkeypatch.setattr(update_waits, "_CHECK_INTERVAL_S", 0.01)
    engines, errors = start_engines(job, ranks)
    call(job, "trainer-1", engines, 2).add_done_callback(lambda future: future.exception())
    wait_until(lambda: all(engine.receiver._updates._running for engine in engines))
    waiters = [engine.receiver._updates._running.waiter for engine in engines]

    if dies_first:
        job.kill("trainer-1")
    else:
        queued = call(job, "far-0", engines, 1)
        job.settle()
    assert not any(waiter.is_in_the_way() for waiter in waiters)

    if dies_first:
        queued = call(job, "far-0", engines, 1)
    else:
        job.kill("trainer-1")
    assert queued.result(WAIT_S) == [1] * ranks
    assert ["caller has died" in error for error in errors] == [True] * ranks
