"""Plans deliver each wanted element once, through the real packing, or refuse with the cause."""

import random
import re

import pytest
import torch

from runtime.base.geometry import Box
from runtime.base.tensor_names import get_dtype
from runtime.errors import MisuseError
from runtime.weights import plan as planning
from runtime.weights.layouts import (
    EMPTY_BUCKET,
    TensorLayout,
    decode_lane,
    decode_layout,
    encode_lane,
    encode_layout,
)
from runtime.weights.packing import BucketBuffers, copy_values
from runtime.weights.plan import make_plan
from runtime.weights.shards import allocate_tensors, locate_tensors
from tests.support.random_layouts import RandomCase, read_bits

CPU = torch.device("cpu")


def plan_for(offers, wanted, mapped=(), turn=0):
    names = [f"trainer-{rank}" for rank in range(len(offers))]
    return make_plan(offers, wanted, source_names=names, mapped=mapped, turn=turn)


def describe(name="w", shape=(8, 4), rows=None, dtype="float32", **fields):
    """Describe a whole tensor, or the rows from `rows[0]` to `rows[1]` of it."""
    box = Box.whole(shape)
    if rows is not None:
        box = box.narrow(0, *rows)
    boxes = (box,) if box.size else ()
    return TensorLayout(name, shape, dtype, get_dtype(dtype).itemsize, boxes, **fields)


def list_pieces(plan):
    """Return the pieces of each source."""
    return {
        source: [piece for bucket in filter(None, lane) for piece in bucket.pieces]
        for source, lane in plan.lanes.items()
    }


def move_rounds(plan, rounds, senders, receiver, mapped=()):
    """Move some rounds of a plan as sources and a receiver do, and count the bytes."""
    sending = BucketBuffers(CPU)
    receiving = BucketBuffers(CPU)
    moved_bytes = 0
    for source, lane in plan.lanes.items():
        assert len(lane) == plan.round_count
        for bucket in filter(None, decode_lane(encode_lane(lane))[rounds.start : rounds.stop]):
            if source in mapped:
                for piece in bucket.pieces:
                    view = senders[source].find_view(piece)
                    copy_values(receiver.find_view(piece), view)
                    moved_bytes += view.nbytes
                continue
            message = sending.pack(senders[source], bucket, slot=0)
            assert len(message) == max(1, bucket.size_bytes) <= planning.BUCKET_BYTES
            receiving.prepare(receiver, bucket, slot=0).copy_(message)
            receiving.unpack(receiver, bucket, slot=0)
            moved_bytes += bucket.size_bytes
    return moved_bytes


def test_random_layouts_arrive_bit_for_bit_and_each_byte_once(monkeypatch):
    for seed in range(1000):
        rng = random.Random(seed)
        monkeypatch.setattr(planning, "BUCKET_BYTES", rng.choice([32, 256, 2**23]))
        sender_count = rng.choice([1, 2, 3, 4, 6])
        receiver_count = rng.randint(1, 4)
        case = RandomCase(seed, sender_count, receiver_count, max_length=7)
        senders = [
            locate_tensors(case.make_sender_tensors(rank), writable=False)
            for rank in range(sender_count)
        ]
        offers = [decode_layout(encode_layout(sender.layout)) for sender in senders]
        for rank in range(receiver_count):
            tensors = case.make_receiver_tensors(rank)
            receiver = locate_tensors(tensors, writable=True)
            mapped = [source for source in range(sender_count) if rng.random() < 0.2]
            plan = plan_for(offers, receiver.layout, mapped, turn=rank)
            moved_bytes = move_rounds(plan, range(plan.round_count), senders, receiver, mapped)
            assert case.list_wrong_names(tensors) == [], case
            assert moved_bytes == plan.size_bytes == case.count_needed_bytes(rank), case


def test_load_gets_each_tensor_whole_when_the_rounds_of_its_batch_are_over(monkeypatch):
    monkeypatch.setattr(planning, "BUCKET_BYTES", 64)
    monkeypatch.setattr(planning, "BATCH_BYTES", 200)
    for seed in range(100):
        case = RandomCase(seed, sender_count=4, receiver_count=1)
        senders = [locate_tensors(case.make_sender_tensors(r), writable=False) for r in range(4)]
        offers = [sender.layout for sender in senders]
        plan = plan_for(offers, None)
        assert plan_for(offers, None, turn=1) == plan

        loaded = []
        for batch in plan.batches:
            tensors = allocate_tensors(batch.layout, CPU)
            moved_bytes = move_rounds(plan, batch.rounds, senders, tensors)
            assert moved_bytes <= 200 or len(batch.layout) == 1
            for name, (whole,) in tensors.views.items():
                assert read_bits(whole) == read_bits(case.make_whole(name, 0)), case
                loaded.append(name)
        assert sorted(loaded) == sorted(case.tensors)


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
    for pieces in list_pieces(plan_for([layout] * 2, layout)).values():
        assert sum(piece.box.size for piece in pieces) == pytest.approx(1010, abs=100)
    firsts = [list(plan_for([layout] * 3, layout[:1], turn=turn).lanes) for turn in range(4)]
    assert firsts == [[0], [1], [2], [0]]
    assert list(plan_for([layout] * 4, layout, mapped=[1, 3]).lanes) == [1, 3]

    unequal = [[describe()], [describe(rows=(2, 8))]]
    pieces = list_pieces(plan_for(unequal, [describe()], mapped=[1]))
    assert [pieces[source][0].box.shape for source in (0, 1)] == [(2, 4), (6, 4)]


def test_buffers_come_from_the_lowest_holder():
    buffers = [describe(name, is_buffer=True) for name in "abc"]
    unmarked = [describe(name) for name in "abc"]
    for offer, wanted in [(buffers, unmarked), (unmarked, buffers), (buffers, None)]:
        assert list(plan_for([offer] * 3, wanted, mapped=[2], turn=1).lanes) == [0]


def test_long_rows_are_cut_unless_the_source_is_mapped():
    layout = [describe(shape=(2, 5 * 2**20))]
    sizes = [bucket.size_bytes / 2**20 for bucket in plan_for([layout], layout).lanes[0]]
    assert sizes == [8, 8, 4] * 2
    assert len(plan_for([layout], layout, mapped=[0]).lanes[0]) == 1


def test_buckets_shrink_for_many_sources():
    shape = (256, 2**21)
    offers = [[describe(shape=shape, rows=(rank, rank + 1))] for rank in range(256)]
    plan = plan_for(offers, [describe(shape=shape)])
    largest = [max(bucket.size_bytes for bucket in lane) for lane in plan.lanes.values()]
    assert 2 * sum(largest) == 128 * 2**20


def test_a_source_that_has_to_wait_for_its_batch_sends_empty_buckets_meanwhile():
    stages = [[describe(f"stage{rank}", shape=(2**25,))] for rank in range(3)]
    lanes = plan_for(stages, None, mapped=[2]).lanes
    assert lanes[0][16:] == [None] * 17
    assert lanes[1][:16] == [EMPTY_BUCKET] * 16
    assert lanes[2][:32] == [None] * 32
