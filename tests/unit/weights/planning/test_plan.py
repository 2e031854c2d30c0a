"""Plans deliver each wanted element once, through the real packing, or refuse with the cause."""

import os
import random
import re

import pytest
import torch

from runtime.base.tensors.geometry import Box
from runtime.base.tensors.tensor_names import get_dtype
from runtime.errors import MisuseError
from runtime.weights import stacks
from runtime.weights.planning import cuts
from runtime.weights.planning import plan as planning
from runtime.weights.planning.lanes import decode_buckets, encode_lane
from runtime.weights.planning.layouts import TensorLayout
from runtime.weights.receive.destinations import LoaderDestination, ModelDestination
from runtime.weights.receive.receiving import list_checked_pieces
from runtime.weights.send.lane_sending import LaneSender
from runtime.weights.send.published_copy import PublishedCopy
from runtime.weights.shards import locate_tensors
from tests.support.played_transfers import (
    CPU,
    WAIT_S,
    PlayedGroup,
    PlayedWire,
    do_nothing,
    plan_for,
    play_transfer,
)
from tests.support.random_layouts import RandomCase, read_bits

SEEDS = int(os.environ.get("WEIGHTS_SEEDS", "150"))


def describe(name="w", shape=(8, 4), rows=None, dtype="float32", **fields):
    """Describe a whole tensor, or the rows from `rows[0]` to `rows[1]` of it."""
    box = Box.whole(shape)
    if rows is not None:
        box = box.narrow(0, *rows)
    boxes = (box,) if box.size else ()
    return TensorLayout(name, shape, dtype, get_dtype(dtype).itemsize, boxes, **fields)


def list_boxes(plan):
    """Return the box of each piece, by source."""
    return {
        source: [box for names, box in list_checked_pieces(plan, source) for _ in names]
        for source in plan.lanes
    }


def measure_buckets(plan, source):
    """Return the bytes of each bucket of a source of float32, by round."""
    return {
        number: sum(4 * len(rows) * series.box.size for series, rows in bucket)
        for number, bucket in decode_buckets(encode_lane(plan.lanes[source]))
    }


def draw_case(seed, monkeypatch):
    """Draw a case and the planner's limits. Return it with its senders and the mapped ones."""
    rng = random.Random(seed)
    monkeypatch.setattr(planning, "BUCKET_BYTES", rng.choice([32, 256, 2**23]))
    monkeypatch.setattr(planning, "BATCH_BYTES", rng.choice([200, 2000, 2**27]))
    monkeypatch.setattr(cuts, "_MAX_PIECES_WITH_OWN_CHECKSUMS", rng.choice([1, 8]))
    monkeypatch.setattr("runtime.transport.staging.reserve", lambda *_, **__: None)  # It is slow.
    small_bytes = rng.choice([16, 2**17, 2**17])
    for module in (planning, cuts, stacks):
        monkeypatch.setattr(module, "SMALL_PIECE_BYTES", small_bytes)

    sender_count = rng.choice([1, 2, 3, 4, 6])
    case = RandomCase(seed, sender_count, rng.randint(1, 3), 6, layers=rng.choice([1, 3, 6]))
    senders = []
    for rank in range(sender_count):
        tensors = locate_tensors(case.make_sender_tensors(rank), writable=False)
        if rng.random() < 0.7:  # The others send from their own memory, as peer replicas do.
            copy = PublishedCopy(tensors.layout)
            copy.fill(tensors)
            tensors = copy.tensors
        senders.append(tensors)
    share = rng.choice([0, 0.3, 1])
    return case, senders, [source for source in range(sender_count) if rng.random() < share]


def test_random_layouts_arrive_bit_for_bit_and_each_byte_once(monkeypatch):
    for seed in range(SEEDS):
        case, senders, mapped = draw_case(seed, monkeypatch)
        offers = [sender.layout for sender in senders]
        ranks = range(len(case.tensors["layers.0.weight"].receiver_boxes))
        models = [case.make_receiver_tensors(rank) for rank in ranks]
        receivers = [locate_tensors(model, writable=True) for model in models]
        plans = [plan_for(offers, receivers[rank].layout, mapped, turn=rank) for rank in ranks]
        wire = play_transfer(senders, plans, list(map(ModelDestination, receivers)), mapped)

        for rank, plan in enumerate(plans):
            assert case.list_wrong_names(models[rank]) == [], case
            assert plan.size_bytes == case.count_needed_bytes(rank), case
            for source in plan.lanes:
                rounds = list(measure_buckets(plan, source))
                assert rounds == list(range(len(rounds))), f"a lane has a pause in {case}"
        assert max(wire.sizes, default=0) <= planning.BUCKET_BYTES
        if not mapped:
            assert sum(wire.sizes) == sum(plan.size_bytes for plan in plans), case


def test_load_gets_each_tensor_whole_when_the_rounds_of_its_batch_are_over(monkeypatch):
    for seed in range(SEEDS, SEEDS + SEEDS // 2):
        case, senders, mapped = draw_case(seed, monkeypatch)
        offers = [sender.layout for sender in senders]
        plans = [plan_for(offers, None, mapped, turn) for turn in range(2)]
        assert plans[0].lanes == plans[1].lanes

        loaded = []

        def load(batch, loaded=loaded):
            assert sum(whole.nbytes for _, whole in batch) <= planning.BATCH_BYTES or (
                len(batch) == 1
            )
            loaded.extend((name, read_bits(whole)) for name, whole in batch)

        destinations = [LoaderDestination(load, plan.batches, CPU) for plan in plans]
        play_transfer(senders, plans, destinations, mapped)
        expected = [(name, read_bits(case.make_whole(name, 0))) for name in case.tensors]
        assert sorted(loaded) == sorted(expected * 2), case


@pytest.mark.parametrize(
    ("offers", "wanted", "cause"),
    [
        ([[describe("module.w")]], [describe()], "'module.w', with the prefix 'module.'"),
        ([[describe()]], [describe("model.w")], "'w', without the prefix 'model.'"),
        ([[describe("q.base_layer.weight")]], [describe("q.weight")], "similar name"),
        ([[describe()]], [describe(), describe("a"), describe("b")], "'a', which no sender offers"),
        ([[describe(rows=(0, 3))], [describe(rows=(4, 8))]], [describe()], "element [3, 0]"),
        ([[describe(rows=(0, 0))]], [describe()], "'w' has a gap"),
        ([[describe()]], [describe(shape=(4, 8))], "[4, 8] in the receiver, but [8, 4]"),
        ([[describe()]], [describe(shape=(0,))], "[0] in the receiver, but [8, 4]"),
        ([[describe()], [describe(shape=(7, 4))]], [describe()], "[7, 4] in trainer-1"),
        ([[describe()], [describe(dtype="float16")]], None, "float16 [8, 4] in trainer-1"),
        ([[describe()]], [describe(dtype="float8_e4m3fn")], "need a scale"),
        ([[describe(dtype="int8")]], [describe()], "need a scale"),
        ([[describe(dtype="int64")]], [describe(dtype="int32")], "may overflow"),
        ([[describe(), describe("v")]], [describe(), describe("v", tied_to="w")], "one tensor in"),
        (
            [[describe()], [describe("v")]],
            [describe(), describe("v", tied_to="w")],
            "one tensor in",
        ),
        ([[], []], None, "no tensors"),
    ],
)
def test_what_the_offers_cannot_fill_is_refused_with_its_cause(offers, wanted, cause):
    with pytest.raises(MisuseError, match=re.escape(cause)):
        plan_for(offers, wanted)


def test_what_is_not_wanted_is_not_checked():
    offers = [[describe(rows=(0, 4)), describe("v")], [describe("v", shape=(1,))]]
    plan = plan_for(offers, [describe(rows=(1, 3)), describe("elsewhere", rows=(0, 0))])
    assert plan.size_bytes == 2 * 4 * 4


def test_tied_names_are_fetched_once():
    tied = [describe("embed"), describe("head", tied_to="embed")]
    for offer in (tied, [describe("embed")], [describe("head")]):
        assert plan_for([offer], tied).size_bytes == 128
    assert plan_for([tied], [describe("embed"), describe("head")]).size_bytes == 256

    # A rank with an empty shard cannot see that the names are tied.
    empty = [describe("embed", rows=(0, 0)), describe("head", rows=(0, 0))]
    assert plan_for([empty, tied], tied).size_bytes == 128
    plan = plan_for([empty, tied], None)
    assert (plan.size_bytes, [batch.layout for batch in plan.batches]) == (128, [tied])


def test_equal_holders_send_equally_much_and_mapped_ones_go_first():
    layout = [describe(f"w{number}", shape=(1 if number % 2 else 100,)) for number in range(40)]
    for boxes in list_boxes(plan_for([layout] * 2, layout)).values():
        assert sum(box.size for box in boxes) == pytest.approx(1010, abs=100)
    firsts = [list(plan_for([layout] * 3, layout[:1], turn=turn).lanes) for turn in range(4)]
    assert firsts == [[0], [1], [2], [0]]
    assert list(plan_for([layout] * 4, layout, mapped=[1, 3]).lanes) == [1, 3]

    unequal = [[describe()], [describe(rows=(2, 8))]]
    boxes = list_boxes(plan_for(unequal, [describe()], mapped=[1]))
    assert [boxes[source][0].shape for source in (0, 1)] == [(2, 4), (6, 4)]


def test_buffers_come_from_the_lowest_holder():
    buffers = [describe(name, is_buffer=True) for name in "abc"]
    unmarked = [describe(name) for name in "abc"]
    for offer, wanted in [(buffers, unmarked), (unmarked, buffers), (buffers, None)]:
        assert list(plan_for([offer] * 3, wanted, mapped=[2], turn=1).lanes) == [0]


def test_long_rows_are_cut_unless_the_source_is_mapped():
    layout = [describe(shape=(2, 5 * 2**20))]
    sizes = measure_buckets(plan_for([layout], layout), 0).values()
    assert [size / 2**20 for size in sizes] == [8, 8, 4] * 2
    assert len(plan_for([layout], layout, mapped=[0]).rounds) == 1


def test_buckets_shrink_for_the_sources_of_one_batch():
    shape = (64, 2**20)
    offers = [[describe(shape=shape, rows=(rank, rank + 1))] for rank in range(64)]
    offers[0].append(describe("own", shape=(2**25,)))
    plan = plan_for(offers, None)
    sizes = [measure_buckets(plan, source) for source in plan.lanes]
    assert 2 * sum(by_round[0] for by_round in sizes) == 128 * 2**20
    assert sizes[0][plan.batches[1].rounds[0]] == 8 * 2**20


@pytest.fixture
def stages(monkeypatch):
    """Return three senders, and a plan in which each has a batch of four rounds to itself."""
    monkeypatch.setattr(planning, "BUCKET_BYTES", 64)
    monkeypatch.setattr(planning, "BATCH_BYTES", 256)
    senders = [locate_tensors({f"stage{n}": torch.ones(64)}, writable=False) for n in range(3)]
    return senders, plan_for([sender.layout for sender in senders], None)


def test_a_source_sends_nothing_in_the_batches_of_others(stages):
    senders, plan = stages
    wire = play_transfer(senders, [plan], [LoaderDestination(len, plan.batches, CPU)])
    assert wire.sizes == [64] * 12


def test_a_pause_lasts_until_the_slowest_receiver_is_ready(stages):
    senders, plan = stages
    wire = PlayedWire()
    lanes = dict.fromkeys(["engine-0", "engine-1"], encode_lane(plan.lanes[2]))
    transfer = LaneSender(PlayedGroup(wire, "trainer-2"), lanes, do_nothing)
    pause_end = transfer.resume("engine-0", 8)
    transfer.resume("engine-1", 4)  # This stands for a repeated request of an earlier pause.
    transfer.start(senders[2])
    while transfer.awaited_receiver != "engine-1":
        assert not pause_end.done()
    assert not wire.count_unmatched("trainer-2", "engine-0", end=0)

    assert transfer.resume("engine-1", 8) is pause_end
    pause_end.result(WAIT_S)
    for _ in range(4):
        for receiver in lanes:
            received = torch.empty(64, dtype=torch.uint8)
            last_round = PlayedGroup(wire, receiver).exchange([], [("trainer-2", received)])
        last_round.result(WAIT_S)
    assert transfer.failure.result(WAIT_S) == ""


def test_a_pause_ends_when_a_receiver_leaves(stages):
    senders, plan = stages
    lanes = dict.fromkeys(["engine-0", "engine-1"], encode_lane(plan.lanes[2]))
    transfer = LaneSender(PlayedGroup(PlayedWire(), "trainer-2"), lanes, do_nothing)
    transfer.start(senders[2])
    transfer.stop_if_unserved("engine-1", "it has given up")
    assert "closed" in transfer.failure.result(WAIT_S)
    assert transfer.reading_ended.done()
