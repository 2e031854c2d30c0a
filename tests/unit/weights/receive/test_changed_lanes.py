"""Check when a host fetches only the changes, with real senders and receivers."""

import threading
from collections import Counter

import numpy as np
import pytest
import torch

from runtime import TensorShard
from runtime.status import pulse
from runtime.transport import staging
from runtime.weights.planning import plan
from runtime.weights.receive.attempt import UpdateAttempt
from runtime.weights.receive.host_copy import changed_lanes
from runtime.weights.receiver import DelegateReceiver
from runtime.weights.send import base_copy
from runtime.weights.shards import locate_tensors
from tests.unit.control.threaded_job import WAIT_S, wait_until

FAR = ["far-0", "far-1"]
SHAPE = (32, 256)
LAYER_COUNT = 12
MODEL_BYTES = LAYER_COUNT * 2 * 32 * 256
DENSE = 100
"""A step by so much changes all weights. Any other changes 1.5 % of them."""


def make_tensors(step):
    """Return any bits, so also NaN and -0.0."""
    random = np.random.default_rng(step // DENSE)
    bits = random.integers(-(2**15), 2**15, (LAYER_COUNT, *SHAPE), np.int16)
    for _ in range(step % DENSE):
        bits += random.random(bits.shape) < 0.015
    layers = torch.from_numpy(bits).view(torch.bfloat16)
    return {f"layer{number:02}": layer for number, layer in enumerate(layers)}


def have_same_bits(first, second):
    return first.view(torch.int16).equal(second.view(torch.int16))


class ChangingModel:
    """Two receivers with `load=` on another host than their sender."""

    def __init__(self, job, **options):
        self.job = job
        self.sender = job.open_sender("trainer-0", {}, ranks=[0])
        self.base = self.sender._publisher.server.base
        self.tensors = {}
        self.loaded_names = []
        self.receivers = {name: job.open_receiver(name, load=self.load, **options) for name in FAR}

    def load(self, batch):
        for name, tensor in batch:
            assert have_same_bits(tensor, self.tensors[name])
            self.loaded_names.append(name)
            tensor.zero_()  # This must not reach the base of the next version.

    def publish(self, step, tensors=None):
        self.tensors = tensors or make_tensors(step)
        self.sender.publish(step, tensors=self.tensors)

    def update(self, names=FAR):
        """Update one receiver after the other, and return how the version has reached the host."""
        pulse.fetch_counts.clear()
        for name in names:
            self.loaded_names.clear()
            self.job[name].run(self.receivers[name].update)
            assert sorted(self.loaded_names) == sorted(self.tensors), "an attempt was repeated"
        return " ".join(Counter(pulse.fetch_counts).elements())

    def step(self, step, names=FAR):
        self.publish(step)
        return self.update(names)

    def count_received_models(self):
        return sum(each.received_bytes for each in self.receivers.values()) / MODEL_BYTES


@pytest.fixture(autouse=True)
def fetch_changes(monkeypatch):
    monkeypatch.setenv("RUNTIME_WEIGHTS_FETCH", "changes")
    monkeypatch.setattr(plan, "BATCH_BYTES", MODEL_BYTES // LAYER_COUNT)
    monkeypatch.setattr(pulse, "fetch_counts", {})


def test_sparse_versions_come_as_changes_and_dense_ones_whole(job):
    model = ChangingModel(job, verify=True)
    assert model.step(0) == "new_copy"
    assert model.count_received_models() == 1
    assert model.step(1) == model.step(2, FAR[::-1]) == "changes"
    assert 0.015 < model.count_received_models() < 0.03
    model.publish(3)
    assert model.step(4) == "changes", "a version that all hosts skip has replaced the base"

    assert model.step(DENSE) == "dense"
    assert not model.base.publication
    assert model.step(DENSE + 1) == "changes"
    # After two dense versions in a row, the sender stops copying until it has seen a sparse one.
    steps = [2 * DENSE, 3 * DENSE, 3 * DENSE + 1, 3 * DENSE + 2]
    assert list(map(model.step, steps)) == ["dense", "dense", "dense", "changes"]

    model.sender.release()
    assert model.step(3 * DENSE + 3) == "no_base"
    # Other tensors, such as an adapter's, have a base of their own.
    for step, kind in [(0, "new_copy"), (1, "changes")]:
        odd = torch.arange(101, dtype=torch.int16)
        model.publish(step, {"lora_A": make_tensors(step)["layer00"], "odd": odd})
        assert model.update() == kind


def test_a_host_that_skips_what_another_has_fetched_gets_the_next_version_whole(job):
    model = ChangingModel(job)
    model.step(0, FAR[:1])
    model.publish(1)
    model.base.note_fetch("a receiver of another host", model.base.publication + 1)
    assert model.step(2, FAR[:1]) == "skipped"
    assert model.step(3, FAR[:1]) == "changes"


def test_an_attempt_that_fails_after_its_pins_costs_no_whole_transfer(job, monkeypatch):
    model = ChangingModel(job)
    model.step(0)
    model.publish(1)
    with monkeypatch.context() as patch:
        patch.setattr(UpdateAttempt, "_compare_samples", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            model.update()
    state = model.receivers["far-0"]._state
    wait_until(lambda: not state.host_sharing._copy.find_locked_publication())
    assert model.step(2) == "changes"


def flip_bit_in_host_copy(model, monkeypatch):
    model.receivers["far-0"]._state.host_sharing.buckets.view_arrays(5)[0][999] ^= 1


def flip_bit_in_base(model, monkeypatch):
    # The sender takes the new value for the old one, and so leaves it out.
    model.base._base.copy.tensors.views["layer05"][0].copy_(model.tensors["layer05"])


def cut_changes_short(model, monkeypatch):
    encode = base_copy._encode_buckets

    def encode_badly(old, *arguments):
        return [changes if old is None else changes[:-3] for changes in encode(old, *arguments)]

    monkeypatch.setattr(base_copy, "_encode_buckets", encode_badly)


@pytest.mark.parametrize("damage", [flip_bit_in_host_copy, flip_bit_in_base, cut_changes_short])
def test_damage_reaches_no_loader_and_costs_one_whole_transfer(job, monkeypatch, caplog, damage):
    model = ChangingModel(job)
    model.step(0)
    model.publish(1)
    with monkeypatch.context() as patch:
        damage(model, patch)
        assert model.update() == "damaged"
    assert caplog.text.count("the changes from trainer-0 gave a wrong checksum for version 1") == 1
    assert model.step(2) == "changes"


def test_the_base_gives_way_to_a_checkpoint_even_while_it_is_read(job, monkeypatch, caplog):
    model = ChangingModel(job)
    model.step(0)
    model.publish(1)
    encode = base_copy.encode_changes
    # The host copies' releaser may come first, depending on the order of imports.
    assert base_copy._free_one_base in staging.releasers[:2]

    def release_and_encode(parts):
        base_copy._free_one_base(1, None)
        return encode(parts)

    copies_bytes = staging._measure_own_copies()
    with monkeypatch.context() as patch:
        patch.setattr(base_copy, "encode_changes", release_and_encode)
        assert model.update() == "sender_memory"
    assert staging._measure_own_copies() <= copies_bytes - MODEL_BYTES
    assert "wrong checksum" not in caplog.text

    with monkeypatch.context() as patch:
        patch.setattr(staging, "measure_free_memory", lambda: MODEL_BYTES)
        assert model.step(2) == "sender_memory"
    assert model.step(3) == "changes"


def test_the_base_goes_when_its_receivers_are_idle_or_dead(job):
    model = ChangingModel(job)
    model.step(0)
    for _ in range(base_copy._MAX_SKIPPED_VERSIONS):
        model.publish(1)
        assert model.base.publication
    model.publish(1)
    assert not model.base.publication

    assert [model.update(), model.step(2)] == ["no_base", "changes"]
    job.kill("far-0")
    assert model.step(3, FAR[1:]) == "changes"
    job.kill("far-1")
    wait_until(lambda: not model.base.publication)


@pytest.mark.parametrize(
    ("fetch", "share", "kinds"), [("host", True, ""), ("changes", False, "unshared unshared")]
)
def test_senders_keep_no_base_for_receivers_that_cannot_use_it(
    job, monkeypatch, fetch, share, kinds
):
    monkeypatch.setenv("RUNTIME_WEIGHTS_FETCH", fetch)
    model = ChangingModel(job, share=share)
    assert model.step(0) == model.step(1) == kinds
    assert not model.base.publication


def test_answers_are_bounded_in_bytes_where_a_part_of_the_model_is_dense(job, monkeypatch):
    bucket_bytes = MODEL_BYTES // LAYER_COUNT
    monkeypatch.setattr(changed_lanes, "BUFFERS_BYTES", bucket_bytes)
    apply = changed_lanes._apply_answer
    sizes = []

    def measure_and_apply(buckets, answer):
        assert threading.current_thread().name.startswith("runtime-weights-apply")
        sizes.append(sum(map(len, answer.result())))
        return apply(buckets, answer)

    monkeypatch.setattr(changed_lanes, "_apply_answer", measure_and_apply)
    model = ChangingModel(job)
    model.step(0)
    dense = {name: make_tensors(DENSE)[name] for name in ("layer03", "layer04")}
    model.publish(1, make_tensors(1) | dense)
    assert model.update() == "changes"
    assert bucket_bytes <= max(sizes) < 1.01 * bucket_bytes
    assert sum(sizes) < 2.5 * bucket_bytes


def test_a_writer_that_fails_keeps_its_lock_until_no_thread_writes(job, monkeypatch):
    model = ChangingModel(job)
    model.step(0)
    apply = changed_lanes._apply_answer
    is_applying = threading.Event()
    may_apply = threading.Event()

    def hold_up_last_request(buckets, answer):
        if len(buckets) < changed_lanes._ROUNDS_PER_REQUEST:
            is_applying.set()
            may_apply.wait(WAIT_S)
        return apply(buckets, answer)

    def fail(_):
        is_applying.wait(WAIT_S)
        raise ZeroDivisionError

    monkeypatch.setattr(changed_lanes, "_apply_answer", hold_up_last_request)
    model.publish(1)
    state = model.receivers["far-0"]._state
    state.options = state.options._replace(load=fail)
    update = job["far-0"].start(model.receivers["far-0"].update)
    assert is_applying.wait(WAIT_S)
    with pytest.raises(TimeoutError):
        update.exception(0.2)
    assert state.host_sharing._copy.find_locked_publication()
    may_apply.set()
    assert isinstance(update.exception(WAIT_S), ZeroDivisionError)

    # The copy is half of each version now.
    wait_until(lambda: not state.host_sharing._copy.find_locked_publication())
    assert model.update(FAR[1:]) == "new_copy"
    assert model.step(2, FAR[1:]) == "changes"


def test_columns_of_the_rows_of_two_senders_come_as_changes(job):
    senders = {name: job.open_sender(name, {}) for name in ("trainer-0", "trainer-1")}
    slices = {
        name: TensorShard(torch.zeros(32, 99, dtype=torch.bfloat16), [0, 7], SHAPE)
        for name in make_tensors(0)
    }
    located = locate_tensors(slices, writable=True)
    receiver = job["far-0"].run(DelegateReceiver, "policy", len, ["far-0"], "", lambda _: located)
    job.cleanups.enter_context(receiver)

    for step in range(2):
        tensors = make_tensors(step)
        for rank, (name, sender) in enumerate(senders.items()):
            shards = {
                key: TensorShard(whole.chunk(2)[rank], [16 * rank, 0], SHAPE)
                for key, whole in tensors.items()
            }
            job[name].run(sender.publish, step, tensors=shards)
        assert job["far-0"].run(receiver.update) == step
        assert all(have_same_bits(slices[key].local, tensors[key][:, 7:106]) for key in tensors)
    assert pulse.fetch_counts == {"new_copy": 1, "changes": 1}
    assert receiver.received_bytes < 0.03 * MODEL_BYTES * 99 / 256
