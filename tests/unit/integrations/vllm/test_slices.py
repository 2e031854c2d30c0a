"""Check when the two ranks of an engine fetch slices, with real senders and receivers."""

import pytest
import torch

from runtime import RuntimeFault
from runtime.integrations.vllm import slices
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from runtime.status import pulse
from runtime.weights.receive.held_pins import HeldPins
from runtime.weights.receive.update_waits import AttemptFailed
from tests.support.planning_loader import SLICED_BYTES, WHOLE_BYTES, PlanningLoader, make_weights
from tests.unit.control.threaded_job import WAIT_S
from tests.unit.weights.conftest import job  # noqa: F401

WHOLE = [WHOLE_BYTES] * 2
SLICED = [SLICED_BYTES] * 2


class Engine:
    def __init__(self, weights_job, role):
        self.job = weights_job
        self.sender = self.job.open_sender("trainer-0", {}, ranks=[0])
        self.version = 0
        self.loaders = [PlanningLoader(rank) for rank in range(2)]
        self.ranks = {f"{role}-{rank}": RankWeights(self.loaders[rank]) for rank in range(2)}
        for weights in self.ranks.values():
            self.job.cleanups.callback(weights.close)

    def step(self, dtype=torch.float32, sharded=True):
        self.version += 1
        self.sender.publish(self.version, tensors=make_weights(self.version, dtype))
        return self.update(sharded)

    def update(self, sharded=True):
        """Update both ranks, check their values, and return the bytes that each has fetched."""
        arguments = UpdateArguments("policy", tuple(self.ranks), "", self.version, None, sharded)
        updates = [
            self.job[name].start(rank.update, arguments) for name, rank in self.ranks.items()
        ]
        errors = [update.exception(WAIT_S) for update in updates]
        if any(errors):
            raise errors[0]
        assert all(loader.has_version(self.version) for loader in self.loaders)
        return [rank._receiver.received_bytes for rank in self.ranks.values()]


@pytest.fixture
def engine(request):
    return Engine(request.getfixturevalue("job"), getattr(request, "param", "near"))


def move_parameter(loader):
    loader.model["rows"].data = loader.model["rows"].data.clone()


def test_only_the_first_update_is_whole(engine, caplog):
    assert [engine.step(), engine.step(), engine.update()] == [WHOLE, SLICED, [0, 0]]
    receivers = [rank._receiver for rank in engine.ranks.values()]
    for rank in engine.ranks.values():
        rank.invalidate("a deep sleep")
    assert engine.update() == SLICED
    assert [rank._receiver for rank in engine.ranks.values()] == receivers
    assert [engine.step(sharded=False), engine.step(sharded=False)] == [WHOLE, WHOLE]
    assert engine.loaders[0].plan_count == 1
    assert not caplog.messages


def test_slices_from_another_host_can_come_as_changes(job, monkeypatch):  # noqa: F811
    monkeypatch.setenv("RUNTIME_WEIGHTS_FETCH", "changes")
    monkeypatch.setattr(pulse, "fetch_counts", {})
    engine = Engine(job, "far")
    engine.step()
    assert engine.step() == SLICED
    engine.sender.publish(engine.version, tensors=make_weights(engine.version))
    assert 0 < max(engine.update()) < SLICED_BYTES


def test_other_published_tensors_get_a_new_plan(engine):
    engine.step()
    assert engine.step(torch.float64) == [2 * WHOLE_BYTES] * 2
    assert engine.step(torch.float64) == [2 * SLICED_BYTES] * 2
    # Only the loader casts integers.
    assert [engine.step(torch.int32), engine.step(torch.int32)] == [WHOLE, WHOLE]


@pytest.mark.parametrize("engine", ["near", "far"], indirect=True)
def test_a_rank_whose_parameter_has_moved_plans_anew(engine):
    engine.step()
    move_parameter(engine.loaders[0])
    assert [engine.step(), engine.step()] == [[WHOLE_BYTES, SLICED_BYTES], SLICED]


@pytest.mark.parametrize("reason", ["too much whole", "moves parameters"])
def test_a_rank_that_cannot_plan_tries_only_once(engine, monkeypatch, reason):
    if reason == "too much whole":
        monkeypatch.setattr(slices, "_MAX_FALLBACK_BYTES", 100)
    else:
        monkeypatch.setattr(PlanningLoader, "finish", move_parameter)
    assert [engine.step(), engine.step()] == [WHOLE, WHOLE]
    assert reason in engine.ranks["near-0"].why_not_sharded
    assert engine.loaders[0].plan_count == 1


def test_an_error_without_a_message_is_still_a_reason(engine, monkeypatch):
    def fail(*_):
        raise NotImplementedError

    monkeypatch.setattr(PlanningLoader, "plan_slices", fail)
    assert engine.step() == WHOLE
    assert "NotImplementedError" in engine.ranks["near-0"].why_not_sharded


@pytest.mark.parametrize(("failing_step", "stays_whole"), [("take", True), ("end", False)])
def test_a_failure_spoils_the_model_only_after_a_write(engine, failing_step, stays_whole):
    def fail(*_):
        raise AttemptFailed("a fault", "refused")

    engine.step()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HeldPins, failing_step, fail)
        with pytest.raises(RuntimeFault, match="a fault"):
            engine.step()
    assert engine.ranks["near-0"].is_whole == stays_whole
    assert engine.loaders[0].has_version(1) == stays_whole
    assert engine.step() == SLICED
