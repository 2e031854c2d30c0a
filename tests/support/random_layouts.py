"""Make a seeded random model, and shard it in one random way for senders and another for receivers.

Each process that passes the same arguments gets the same case, so real ranks need not talk:

    case = RandomCase(seed, sender_count=3, receiver_count=2)
    sent = case.make_sender_tensors(rank, version)       # in each sender
    received = case.make_receiver_tensors(rank)          # in each receiver
    assert case.list_wrong_names(received, version) == []   # after the update
"""

import itertools
import random
from typing import NamedTuple

import numpy as np
import torch

from runtime.base.tensors.geometry import Box, Split, locate_shard
from runtime.weights.shards import TensorShard

SCHEMES = ("replicated", "fsdp", "hsdp", "tp", "fsdp_tp", "interleaved", "pipeline", "hand_cut")
FLOATS = (torch.float32, torch.bfloat16, torch.float16, torch.float64)
UNCONVERTED = (torch.int64, torch.uint8, torch.bool, torch.float8_e4m3fn, torch.complex128)

RankTensors = dict[str, TensorShard | list[TensorShard]]


class RandomTensor(NamedTuple):
    """One tensor of the model, with the boxes that each rank of each side holds."""

    shape: tuple[int, ...]
    sender_dtype: torch.dtype
    receiver_dtype: torch.dtype
    sender_boxes: list[list[Box]]
    receiver_boxes: list[list[Box]]

    def is_held_only_by_others(self, sender_rank):
        """Return whether the tensor has elements, and this sender none of them."""
        return any(self.sender_boxes) and not self.sender_boxes[sender_rank]


class RandomCase:
    """A model and its two layouts. `max_length` bounds each dimension of its tensors.

    Further `layers` repeat the tensors of the first, but leave some out and cut some otherwise.
    """

    def __init__(self, seed, sender_count, receiver_count, max_length=9, layers=1):
        self.seed = seed
        rng = random.Random(seed)
        self.sender_scheme = rng.choice((*SCHEMES, "overlapping"))
        self.receiver_scheme = rng.choice(SCHEMES)
        self.tensors = {}
        for number in range(rng.randint(1, 4)):
            ndim = rng.choice([0, 1, 2, 2, 2, 3])
            shape = tuple(rng.randint(1, max_length) for _ in range(ndim))
            if shape and rng.random() < 0.03:
                shape = (0, *shape[1:])
            if rng.random() < 0.8:
                dtypes = rng.choices(FLOATS, weights=[4, 4, 1, 1], k=2)
            else:
                dtypes = [rng.choice(UNCONVERTED)] * 2
            self.tensors[f"layers.{number}.weight"] = RandomTensor(
                shape,
                *dtypes,
                shard_tensor(rng, self.sender_scheme, shape, sender_count),
                shard_tensor(rng, self.receiver_scheme, shape, receiver_count),
            )

        for tensor in list(self.tensors.values()) * (layers - 1):
            if rng.random() < 0.2:
                continue
            if rng.random() < 0.2:
                boxes = shard_tensor(rng, self.sender_scheme, tensor.shape, sender_count)
                tensor = tensor._replace(sender_boxes=boxes)
            if rng.random() < 0.2:
                boxes = shard_tensor(rng, self.receiver_scheme, tensor.shape, receiver_count)
                tensor = tensor._replace(receiver_boxes=boxes)
            self.tensors[f"layers.{len(self.tensors)}.weight"] = tensor

    def __repr__(self):
        return f"seed {self.seed}: {self.sender_scheme} to {self.receiver_scheme}"

    def make_whole(self, name, version):
        """Return the whole tensor that the senders hold at a version."""
        tensor = self.tensors[name]
        rng = np.random.default_rng([self.seed, version, list(self.tensors).index(name)])
        values = torch.from_numpy(np.asarray(rng.uniform(0, 100, tensor.shape)))
        if tensor.sender_dtype == torch.bool:
            return values > 50
        return values.to(tensor.sender_dtype)

    def make_sender_tensors(self, rank, version=0) -> RankTensors:
        """Return what a sender holds at a version. Its layout is the same for each version."""
        rng = random.Random(f"{self.seed} sender {rank}")
        tensors = {}
        for name, tensor in self.tensors.items():
            if self.sender_scheme == "pipeline" and tensor.is_held_only_by_others(rank):
                continue
            whole = self.make_whole(name, version)
            tensors[name] = make_shards(rng, whole, tensor.sender_boxes[rank])
        if rng.random() < 0.2:  # Ranks need not have their names in the same order.
            return dict(rng.sample(list(tensors.items()), len(tensors)))
        return tensors

    def make_receiver_tensors(self, rank) -> RankTensors:
        """Return a receiver's tensors, filled with zeros."""
        rng = random.Random(f"{self.seed} receiver {rank}")
        tensors = {}
        for name, tensor in self.tensors.items():
            zeros = torch.zeros(tensor.shape, dtype=tensor.receiver_dtype)
            tensors[name] = make_shards(rng, zeros, tensor.receiver_boxes[rank])
        return tensors

    def count_needed_bytes(self, rank):
        """Count the bytes that a receiver must fetch. They travel in the senders' dtypes."""
        return sum(
            box.size * tensor.sender_dtype.itemsize
            for tensor in self.tensors.values()
            for box in tensor.receiver_boxes[rank]
        )

    def list_wrong_names(self, received: RankTensors, version=0):
        """List the names of a receiver's tensors that differ from a version in any bit."""
        wrong = []
        for name, value in received.items():
            expected = self.make_whole(name, version).to(self.tensors[name].receiver_dtype)
            for shard in list_shards(value):
                box = Box(tuple(shard.offset), tuple(shard.local.shape))
                if read_bits(shard.local) != read_bits(expected[box.slices()]):
                    wrong.append(name)
        return wrong


def list_shards(value):
    """Return the one or several shards of a name as a list."""
    return value if isinstance(value, list) else [value]


def read_bits(tensor):
    """Return the bytes of a tensor, row by row."""
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype)
    flat.view(tensor.shape).copy_(tensor)
    return flat.view(torch.uint8).numpy().tobytes() if len(flat) else b""


def make_shards(rng, whole, boxes):
    """Copy boxes of a tensor into shards, some of which are not contiguous."""
    if not boxes:
        empty = whole.new_empty((0, *whole.shape[1:]))
        return TensorShard(empty, (0,) * whole.ndim, whole.shape)

    shards = []
    for box in boxes:
        storage = rng.choice(["contiguous", "contiguous", "transposed", "inside a larger tensor"])
        if storage == "contiguous" or whole.ndim == 0:
            local = whole.new_empty(box.shape)
        elif storage == "transposed":
            local = whole.new_empty(box.shape[::-1]).permute(*reversed(range(whole.ndim)))
        else:
            larger = whole.new_empty([length + 2 for length in box.shape])
            local = larger[Box((1,) * whole.ndim, box.shape).slices()]
        local.copy_(whole[box.slices()])
        shards.append(TensorShard(local, box.offset, whole.shape))
    return shards[0] if len(shards) == 1 else shards


def shard_tensor(rng, scheme, shape, rank_count):
    """Return the boxes of each rank. Together they cover the tensor at least once."""
    whole = Box.whole(shape)
    ranks = range(rank_count)
    if not whole.size:
        return [[] for _ in ranks]
    if not shape or scheme == "replicated":
        return [[whole] for _ in ranks]
    if scheme == "pipeline":
        stage = rng.choice(ranks)
        return [[whole] if rank == stage else [] for rank in ranks]
    if scheme == "hand_cut":
        return cut_by_hand(rng, whole, rank_count)
    if scheme == "overlapping":
        # Two sets of ranks each hold everything, but cut in different ways.
        half = rank_count // 2
        first = cut_by_hand(rng, whole, half) if half else []
        return first + cut_by_hand(rng, whole, rank_count - half)

    dim = rng.randrange(len(shape))
    inner = rng.choice([size for size in range(1, rank_count + 1) if rank_count % size == 0])
    sections = rng.randint(2, 3)
    boxes = []
    for rank in ranks:
        outer_rank, inner_rank = divmod(rank, inner)
        splits = {
            "fsdp": [Split(0, rank_count, rank)],
            "hsdp": [Split(0, inner, inner_rank)],
            "tp": [Split(dim, rank_count, rank)],
            "fsdp_tp": [Split(dim, inner, inner_rank), Split(0, rank_count // inner, outer_rank)],
            "interleaved": [Split(dim, rank_count, rank, sections)],
        }[scheme]
        boxes.append([tile.box for tile in locate_shard(shape, splits)])
    return boxes


def cut_by_hand(rng, whole, rank_count):
    """Cut a box at random places, and deal the parts out to the ranks."""
    parts = [whole]
    for _ in range(rng.randint(0, 2 * rank_count)):
        part = parts.pop(rng.randrange(len(parts)))
        dim = rng.randrange(len(part.shape))
        start = part.offset[dim]
        end = start + part.shape[dim]
        edges = sorted({start, rng.randint(start, end), end})
        parts += [part.narrow(dim, *pair) for pair in itertools.pairwise(edges)]

    boxes = [[] for _ in range(rank_count)]
    for part in parts:
        rng.choice(boxes).append(part)
    return boxes
