"""A peer replica's reference to its model finds the memory again, and does not keep it alive."""

import weakref

import torch
from torch import nn

from runtime.weights.checksums import fingerprint_tensors
from runtime.weights.send.weak_tensors import WeakTensors
from runtime.weights.shards import TensorShard, locate_tensors


def test_the_views_are_found_until_the_model_is_moved():
    model = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5))
    model[1].weight = model[0].weight
    fingerprint = fingerprint_tensors(locate_tensors(model, writable=True))
    weak = WeakTensors(locate_tensors(model, writable=True))
    assert fingerprint_tensors(weak.find_tensors()) == fingerprint

    old_memory = weakref.ref(model[0].weight.untyped_storage())
    model.double()
    assert old_memory() is None
    assert weak.find_tensors() is None


def test_a_strided_view_is_found_and_a_freed_storage_stays_freed():
    fused = torch.arange(12.0).view(3, 4)
    shard = TensorShard(fused[1:, 1::2], (0, 0), (2, 2))
    weak = WeakTensors(locate_tensors({"q": shard}, writable=True))
    assert weak.find_tensors().views["q"][0].tolist() == [[5, 7], [9, 11]]

    fused.untyped_storage().resize_(0)
    assert weak.find_tensors() is None
    assert fused.untyped_storage().nbytes() == 0


def test_lazily_conjugated_and_negated_views_keep_their_values():
    weights = {"conj": torch.tensor([1 + 2j]).conj(), "neg": torch.tensor([3 + 4j]).conj().imag}
    views = WeakTensors(locate_tensors(weights, writable=True)).find_tensors().views
    assert views["conj"][0].item() == 1 - 2j
    assert views["neg"][0].item() == -4
