"""Tell whether the `config.json` that an export's folder has already is that of the exported model.

A user may have edited that config, as for a longer context, and then it has to stay. But two models
may also differ only in their settings. So an export notes in its weight files a digest of the
model's own config, which shows the next export whether the folder has the same model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import torch

from runtime.checkpoint.model_files import ModelFiles
from runtime.checkpoint.safetensors_files import LazyTensor, ReadTensors
from runtime.errors import MisuseError

_FIXED_SETTINGS = ("model_type", "architectures", "num_attention_heads")
"""The settings that the weights fix, although their names and shapes do not show them."""


def contradicts(folder: str, own_config: bytes) -> bool:
    """Return whether the folder's config states another kind of model than `own_config` does."""
    own = json.loads(own_config)
    try:
        found = json.loads(Path(folder, "config.json").read_bytes())
    except ValueError:
        return True
    is_quantized_anew = "quantization_config" in found and "quantization_config" not in own
    return is_quantized_anew or any(
        found.get(key) not in (None, own.get(key)) for key in _FIXED_SETTINGS
    )


def find_misfit(
    folder: str,
    architecture: str | None,
    dtype: torch.dtype | None,
    saved: Mapping[str, LazyTensor],
    read: ReadTensors,
) -> MisuseError | None:
    """Return why the model of the folder's config cannot load these weights, or None."""
    try:
        files = ModelFiles(folder, architecture, dtype)
    except MisuseError:
        return None  # The config is not of a model that transformers can build.
    try:
        files.convert(saved, read, checks_config=True)
    except MisuseError as error:
        return error
    return None
