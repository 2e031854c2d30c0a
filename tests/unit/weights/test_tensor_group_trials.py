"""Replace the side groups whose trial fails. NCCL is played by gloo, between threads."""

import pytest
import torch

from runtime import PeerLostError
from runtime.weights import tensor_group, tensor_matcher
from runtime.weights.process_groups import nccl_failures, side_group
from runtime.weights.process_groups.gloo_backend import GlooBackend
from tests.unit.control.threaded_job import WAIT_S
from tests.unit.weights.group_job import FIRST, SECOND, TEACHER, WORKERS, job

__all__ = ["job"]


@pytest.fixture
def nccl(monkeypatch):
    """Let new groups use "NCCL". Return the dict of what a worker's end does before each round."""
    faults = {}

    class PlayedNccl(GlooBackend):
        def __init__(self, store, rank, size, timeout_s, device, worker_address):
            super().__init__(store, rank, size, timeout_s)
            self._worker = side_group.get_actor_name(side_group.get_current().endpoint.peer)

        def post(self, messages, ready):
            faults.get(self._worker, lambda store: None)(self._store)
            return super().post(messages, ready)

    monkeypatch.setattr(side_group, "NcclBackend", PlayedNccl)
    for module in (side_group, tensor_matcher):
        monkeypatch.setattr(module, "uses_nccl", lambda spec: spec.may_use_nccl)
    return faults


def list_backends(job):
    groups = job.groups[TEACHER]._side_groups.values()
    return {
        side_group.get_actor_name(each.spec.members[1].peer): each.backend_name for each in groups
    }


def fail(store):
    raise RuntimeError("wrong values")


def stall(store):
    store.get("a key that nobody sets")


def test_only_new_groups_have_a_trial(job, nccl):
    rounds = []
    nccl[FIRST] = rounds.append
    job.check_broadcast()
    with_trial = len(rounds)
    job.check_broadcast()
    assert len(rounds) == 2 * with_trial - 1
    assert list_backends(job) == {FIRST: "NCCL", SECOND: "NCCL"}


@pytest.mark.parametrize(("fault", "cause"), [(fail, "wrong values"), (stall, "within 2 s")])
def test_gloo_takes_over_for_one_receiver_with_one_warning(
    job, nccl, caplog, monkeypatch, fault, cause
):
    monkeypatch.setattr(nccl_failures.NcclPause, "is_over", lambda _: False)
    if fault is stall:
        job.groups[TEACHER]._stall_timeout_s = 2
    nccl[SECOND] = fault
    for _ in range(2):
        job.check_broadcast()
        assert list_backends(job) == {FIRST: "NCCL", SECOND: "gloo"}
        for name in WORKERS:
            job.open_group(name)

    (warning,) = caplog.messages
    assert f"tensors go to {SECOND} by gloo" in warning
    assert cause in warning


def test_nccl_is_tried_again_after_its_pause(job, nccl, caplog, monkeypatch):
    monkeypatch.setattr(nccl_failures.NcclPause, "is_over", lambda _: True)
    nccl[SECOND] = fail
    for _ in range(2):
        job.check_broadcast()
        assert list_backends(job) == {FIRST: "NCCL", SECOND: "gloo"}
    del nccl[SECOND]
    job.check_broadcast()
    assert list_backends(job) == {FIRST: "NCCL", SECOND: "NCCL"}
    assert not job.groups[TEACHER]._matcher._nccl_pauses
    assert len(caplog.messages) == 1


def test_a_receiver_that_never_reports_its_trial_is_named(job, nccl, monkeypatch):
    def keep_silent(group, trial, operation, steps):
        group._wait_for(steps, steps)

    monkeypatch.setattr(tensor_group.TensorGroup, "_judge_trial", keep_silent)
    job.groups[TEACHER]._stall_timeout_s = 0.1
    receiving = job.start(FIRST, "recv", torch.zeros(1), TEACHER)
    with pytest.raises(PeerLostError, match=f"{FIRST} has not begun send"):
        job.groups[TEACHER].send(torch.ones(1), FIRST)
    assert isinstance(receiving.exception(WAIT_S), PeerLostError)
