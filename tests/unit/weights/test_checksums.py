"""Checksums and fingerprints see every change, and samples only weights that are unrelated."""

import pytest
import torch
from torch import nn

from runtime.base.tensors.geometry import Box
from runtime.weights import checksums
from runtime.weights.checksums import _sum_on_device
from runtime.weights.planning.layouts import TensorPiece
from runtime.weights.shards import TensorShard, locate_tensors
from tests.support.played_transfers import index_offers


def locate(**weights):
    return locate_tensors(weights, writable=False)


def make_weight(seed):
    return 0.02 * torch.randn(30, 20, generator=torch.Generator().manual_seed(seed))


def compare(senders, wanted=None):
    index = index_offers([sender.layout for sender in senders])
    shared = checksums.find_shared_boxes(index, wanted)
    samples = list(map(checksums.sample_boxes, senders))
    doubtful = checksums.select_doubtful(shared, list(map(checksums.digest_samples, samples)))
    return checksums.find_disagreement(doubtful, samples, ["t-0", "t-1", "t-2"])


def test_a_checksum_depends_on_the_converted_values_alone(monkeypatch):
    monkeypatch.setattr(checksums, "_STEP_BYTES", 256)
    weight = make_weight(0)
    weight[::3] = torch.nan
    received = torch.empty(20, 30, dtype=torch.bfloat16).t().copy_(weight)
    piece = TensorPiece("w", Box((1, 0), (29, 20)))
    sent = checksums.checksum_piece(locate(w=weight), piece, "bfloat16")
    assert checksums.checksum_piece(locate(w=received), piece, "bfloat16") == sent
    received.view(torch.int16)[29, 19] ^= 1
    assert checksums.checksum_piece(locate(w=received), piece, "bfloat16") != sent


def test_a_fingerprint_sees_a_bit_in_any_element(monkeypatch):
    monkeypatch.setattr(checksums, "_STEP_BYTES", 8)
    weights = [torch.zeros(3, 5, dtype=torch.int32).t(), torch.tensor(0)]
    tensors = locate(matrix=weights[0], scalar=weights[1], empty=torch.zeros(0))
    unchanged = checksums.fingerprint_tensors(tensors)
    seen = {unchanged}
    for element in [*(element for row in weights[0] for element in row), weights[1]]:
        element.fill_(1)
        seen.add(checksums.fingerprint_tensors(tensors))
        element.fill_(0)
    assert len(seen) == 17
    assert checksums.fingerprint_tensors(tensors) == unchanged


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int8])
def test_plain_tensors_of_one_name_must_hold_the_same(dtype):
    weights = [(make_weight(seed) * 1000).to(dtype) for seed in (0, 0, 1)]
    senders = [locate(norm=torch.ones(3), w=weight) for weight in weights]
    assert compare(senders[:2]) is None
    assert compare(senders).startswith("t-0 and t-2 publish the same part of 'w'")
    assert compare(senders, wanted=locate(norm=torch.ones(3)).layout) is None


def test_equal_values_under_other_names_are_no_agreement():
    first, second = make_weight(0) * 1000, make_weight(1) * 1000
    assert compare([locate(a=first, b=second), locate(b=second, a=first)]) is None
    assert compare([locate(a=first, b=second), locate(b=first, a=second)]) is not None


def test_drift_and_values_that_are_not_finite_raise_no_alarm():
    weight = make_weight(0)
    odd = torch.tensor([torch.nan, torch.inf, -torch.inf, 3e38])
    first = locate(w=weight, bias=torch.full((4,), 1e-5), odd=odd)
    drifted = (weight * 1.02).bfloat16().float().t().contiguous().t()
    second = locate(odd=odd.clone(), bias=torch.full((4,), -1e-5), w=drifted)
    assert compare([first, second]) is None
    assert compare([first, locate(odd=torch.zeros(4))]) is not None


def test_buffers_and_different_boxes_are_not_compared():
    norms = [nn.BatchNorm1d(4), nn.BatchNorm1d(4)]
    norms[1].running_mean += 5
    assert compare([locate_tensors(norm, writable=False) for norm in norms]) is None

    state_dicts = [locate(**norm.state_dict()) for norm in norms]
    assert compare(state_dicts, wanted=locate_tensors(norms[0], writable=True).layout) is None

    shards = [TensorShard(make_weight(rank), (30 * rank, 0), (60, 20)) for rank in range(2)]
    assert compare([locate(w=shard) for shard in shards]) is None


@pytest.mark.parametrize("length", [5, 8])
def test_a_sum_on_a_device_notices_each_byte_and_not_where_they_lie(length):
    data = torch.arange(1, 1 + length, dtype=torch.uint8)
    shifted = [torch.cat([data[:offset], data])[offset:] for offset in range(6)]
    changed = list(data + torch.eye(length, dtype=torch.uint8))
    sums = _sum_on_device(iter(shifted + changed), torch.device("cpu")).tolist()
    assert len(set(sums[: len(shifted)])) == 1
    assert len(set(sums)) == 1 + length
