"""Plans deliver each wanted element once, through the real packing, or refuse with the cause."""

import random

import torch

from runtime.weights import plan as planning
from runtime.weights.layouts import decode_lane, decode_layout, encode_lane, encode_layout
from runtime.weights.packing import BucketBuffers, copy_values
from runtime.weights.plan import make_plan
from runtime.weights.shards import locate_tensors
from tests.support.random_layouts import RandomCase

CPU = torch.device("cpu")


def plan_for(offers, wanted, mapped=(), turn=0):
    names = [f"trainer-{rank}" for rank in range(len(offers))]
    return make_plan(offers, wanted, source_names=names, mapped=mapped, turn=turn)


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
            assert len(message) == bucket.size_bytes <= planning.BUCKET_BYTES
            receiving.prepare(receiver, bucket, slot=0).copy_(message)
            receiving.unpack(receiver, bucket, slot=0)
            moved_bytes += len(message)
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
