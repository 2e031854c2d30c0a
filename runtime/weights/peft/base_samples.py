"""Tell from a few values whether an adapter was trained on the base model that a receiver has.

The models' names would not do: one model has many paths, and one path has many models over time.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from runtime.base.tensors.local_shards import find_local_shard, is_wrapper
from runtime.base.tensors.tensor_names import PLAIN_FLOATS, name_dtype
from runtime.errors import MisuseError
from runtime.weights.messages import WeightSample

_VALUES_PER_SAMPLE = 64
_RELATIVE_TOLERANCE = 2**-8
"""The error of a value that one side has rounded to bfloat16."""
_ABSOLUTE_TOLERANCE = 2**-24
"""The smallest value of float16."""


def sample_weights(weights: Mapping[str, torch.Tensor]) -> dict[str, WeightSample]:
    """Read the first values of the weights that are not quantized, and that begin in this rank."""
    samples = {}
    for name, weight in weights.items():
        local = getattr(weight, "_local_tensor", weight)
        # Skip weights with a single column. bitsandbytes packs a quantized weight that way, and
        # under FSDP gives it a float dtype, so the dtype does not reveal it.
        has_rows = weight.ndim > 0 and weight.shape[-1] > 1
        is_plain = name_dtype(weight.dtype) in PLAIN_FLOATS and not is_wrapper(local)
        if not has_rows or not is_plain or local.is_meta:
            continue
        for box, view in find_local_shard(weight, repr(name), "pass").list_views():
            if not any(box.offset):
                first_row = view[(0,) * (view.ndim - 1)]
                values = first_row[:_VALUES_PER_SAMPLE].tolist()
                samples[name] = WeightSample(tuple(weight.shape), values)
    return samples


def sample_files(
    model: str, names: frozenset[str], revision: str | None, cache_dir: str | None = None
) -> dict[str, WeightSample]:
    """Sample those of the weights `names` that a model has in its folder, or in the hub's cache."""
    from huggingface_hub import snapshot_download
    from safetensors import safe_open

    folder = Path(model)
    if not folder.is_dir():
        try:
            options: Any = {"revision": revision, "cache_dir": cache_dir, "local_files_only": True}
            folder = Path(snapshot_download(model, allow_patterns="*.safetensors", **options))
        except (OSError, ValueError):
            return {}
    samples: dict[str, WeightSample] = {}
    for path in sorted(folder.glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            for name in names.intersection(file.keys()):
                samples |= sample_weights({name: file.get_tensor(name)})
    return samples


def check_same_base(own: Mapping[str, WeightSample], offered: Mapping[str, WeightSample]) -> None:
    """Raise `MisuseError` if one of the samples `own` is not the senders' of that name."""
    for name, sample in sorted(own.items()):
        other = offered[name]
        # Compare only the values that both samples have, since a sample of a shard may be shorter.
        count = min(len(sample.values), len(other.values))
        are_close = np.allclose(
            sample.values[:count], other.values[:count], _RELATIVE_TOLERANCE, _ABSOLUTE_TOLERANCE
        )
        if sample.shape != other.shape or not are_close:
            raise MisuseError(
                f"the adapter belongs to another base model, in which {name!r} differs. Load the "
                "same model on both sides. If the trainer has changed its base model, as by PiSSA "
                "or resize_token_embeddings(), load the changed model in the receiver, or publish "
                "with merge_lora=True"
            )
