"""Give each file of cases one `ray.init`, and the fixtures that the files share.

A file's `INIT` has its options for `ray.init`. With `INIT = None` its tests start by themselves.
"""

import os
import signal

import kit
import pytest
import ray


def pytest_configure():
    # A shell's `&` ignores SIGINT, by which a task is interrupted.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for name in ("RAY_ADDRESS", "CUDA_VISIBLE_DEVICES"):
        os.environ.pop(name, None)


@pytest.fixture(scope="module", autouse=True)
def session(request):
    options = getattr(request.module, "INIT", {})
    if options is not None:
        kit.start(**options)
    yield
    ray.shutdown()


@pytest.fixture
def gate(tmp_path):
    """Give a function that makes a shut gate. All open after the test, so nothing stays blocked."""
    gates = []

    def make_gate(name):
        gates.append(kit.Gate(tmp_path / name))
        return gates[-1]

    yield make_gate
    for each in gates:
        each.open()


@pytest.fixture
def own():
    """Give a function that returns an actor or a placement group, and ends it after the test."""
    owned = []

    def take(actor_or_group):
        owned.append(actor_or_group)
        return actor_or_group

    yield take
    for each in reversed(owned):
        if isinstance(each, ray.actor.ActorHandle):
            ray.kill(each)
        else:
            ray.util.remove_placement_group(each)
