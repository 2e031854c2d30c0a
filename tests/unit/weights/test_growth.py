"""No process pays for senders times tensors. These tests count steps and bytes, and not time."""

from types import SimpleNamespace

import pytest
import torch

from runtime.base.tensors.geometry import Split, locate_shard
from runtime.weights import checksums
from runtime.weights.control.messages import Participant, WeightSource
from runtime.weights.messages import Offer
from runtime.weights.packing import BucketBuffers
from runtime.weights.planning.lanes import decode_buckets, encode_lane
from runtime.weights.planning.layouts import TensorLayout, drop_inventory, encode_layout
from runtime.weights.receive.destinations import LoaderDestination
from runtime.weights.receive.kept_plans import KeptPlans
from runtime.weights.receive.receiving import IncomingTransfer
from runtime.weights.send.published_copy import PublishedCopy
from tests.support.played_transfers import CPU, do_nothing, index_offers, plan_for
from tests.support.work_counters import LineCounter

SHAPE_BY_NAME = {"q": (64, 8), "k": (21, 8), "o": (64, 8), "norm": (5,), "expert": (32, 4)}
"""Among 16 senders, the shards of `k` are uneven, and most of `norm` are empty."""


def describe_rank(scheme, rank, rank_count, layers):
    layout = []
    for layer in range(layers):
        for name, shape in SHAPE_BY_NAME.items():
            splits = [Split(0, rank_count, rank)]
            if scheme == "tp" and name in ("o", "norm"):
                splits = [Split(1, rank_count, rank)] if name == "o" else []
            if scheme == "hsdp":
                splits = [Split(0, rank_count // 2, rank // 2)]
            if scheme == "ddp":
                splits = []
            if scheme == "experts":
                splits = []
                if layer % rank_count != rank:
                    continue
            boxes = tuple(tile.box for tile in locate_shard(shape, splits))
            layout.append(TensorLayout(f"layers.{layer}.{name}", shape, "float32", 4, boxes))
    return layout


def count_lines(work):
    """Count the lines of Python that `work` runs."""
    with LineCounter() as lines:
        work()
    return lines.count


def assert_layers_cost_alike(measure):
    """Assert that 32 more layers cost little more with 16 senders than with 2."""
    few, many = (measure(senders, 48) - measure(senders, 16) for senders in (2, 16))
    assert many <= 1.3 * few


@pytest.mark.parametrize("scheme", ["fsdp", "hsdp", "ddp", "experts"])
@pytest.mark.parametrize("is_for_load", [True, False])
def test_the_plan_for_further_tensors_costs_the_same_for_any_senders(scheme, is_for_load):
    def measure(senders, layers):
        layouts = [describe_rank(scheme, rank, senders, layers) for rank in range(senders)]
        offers = [Offer(encode_layout(layout), str(rank)) for rank, layout in enumerate(layouts)]
        sources = [WeightSource(Participant("t-0", "", ""), 1, str(n)) for n in range(senders)]
        wanted = SimpleNamespace(digest="tp", layout=describe_rank("tp", 0, 2, layers))
        plans = KeptPlans()

        def plan():
            for offer in offers:
                plans.add_offer(offer)
            plans.provide_plan(sources, None if is_for_load else wanted, (), 0)

        return count_lines(plan)

    assert_layers_cost_alike(measure)


def test_the_copies_of_further_tensors_cost_the_same_for_any_senders():
    def measure(senders, layers):
        layouts = [describe_rank("fsdp", rank, senders, layers) for rank in range(senders)]
        mapped = {rank: PublishedCopy(layout).tensors.stacks for rank, layout in enumerate(layouts)}
        plan = plan_for(layouts, None, mapped)
        destination = LoaderDestination(len, plan.batches, CPU)
        buffers = BucketBuffers(CPU)
        transfer = IncomingTransfer(plan, destination, mapped, buffers, do_nothing, verify=False)
        return count_lines(transfer.run)

    assert_layers_cost_alike(measure)


def test_a_sender_packs_further_tensors_without_further_steps():
    def measure(layers):
        layouts = [describe_rank("fsdp", rank, 16, layers) for rank in range(16)]
        tensors = PublishedCopy(layouts[0]).tensors
        lane = encode_lane(plan_for(layouts, describe_rank("tp", 0, 2, layers)).lanes[0])
        ((_, bucket),) = decode_buckets(lane)
        BucketBuffers(CPU).pack(tensors, bucket, 0)  # The first one also finds the device.
        steps = count_lines(lambda: BucketBuffers(CPU).pack(tensors, bucket, 0))
        offer = drop_inventory(encode_layout(layouts[0]))
        return steps, len(lane), len(offer)

    assert measure(100) == pytest.approx(measure(10), rel=0.2)


def test_many_senders_have_one_checksum_for_each_run():
    layouts = [describe_rank("fsdp", rank, 16, 40) for rank in range(16)]
    layouts = [[tensor for tensor in layout if "norm" not in tensor.name] for layout in layouts]
    lane = encode_lane(plan_for(layouts, None).lanes[0])
    assert len(checksums.checksum_lane(PublishedCopy(layouts[0]).tensors, lane, do_nothing)) == 3


def test_only_samples_that_differ_are_fetched():
    layout = describe_rank("ddp", 0, 1, layers=3)
    copies = [PublishedCopy(layout).tensors for _ in range(4)]
    copies[2].views["layers.1.norm"][0].add_(torch.ones(5))
    shared = checksums.find_shared_boxes(index_offers([layout] * 4), None)
    digests = [checksums.digest_samples(checksums.sample_boxes(copy)) for copy in copies]
    (doubtful,) = checksums.select_doubtful(shared, digests)
    assert (doubtful.second.source, doubtful.names[1]) == (2, "layers.1.norm")
