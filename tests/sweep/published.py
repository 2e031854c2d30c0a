"""Where the published files of a model differ from what `save_pretrained` writes for a new one.

Engines are written for the published files, so an export with a config follows those.
"""

import re
from collections.abc import Container

import torch

Tensors = dict[str, torch.Tensor]

TYPES_WITH_TRANSPOSED_EXPERTS = ("qwen3_vl_moe",)
"""`from_pretrained` transposes their experts if the shapes do not fit, and never undoes that."""

_TOWER_PREFIX = re.compile(r"(?<![^.])(vision|text)_model\.")


def transpose_as_published(tensors: Tensors, model_type: str) -> Tensors:
    if model_type not in TYPES_WITH_TRANSPOSED_EXPERTS:
        return tensors
    experts = {name: tensor for name, tensor in tensors.items() if ".experts." in name}
    return tensors | {name: tensor.mT.contiguous() for name, tensor in experts.items()}


def undo_published_prefix(name: str, saved_names: Container[str]) -> str:
    """Return the name among `saved_names` for a published name, or that name if there is none.

    `save_pretrained` restores these prefixes only for a model that was loaded from such files.
    """
    candidates = [name]
    # The towers of CLIP and SigLIP have a prefix, but only once.
    if len(_TOWER_PREFIX.findall(name)) == 1:
        candidates.append(_TOWER_PREFIX.sub("", name))
    # ColQwen2 and HyperCLOVA X have a further "model".
    candidates.append(re.sub(r"\b(vlm|language_model)\.model\.", r"\1.", name))
    # Qwen2-VL and its relatives lack one.
    candidates.append(re.sub(r"^model\.", "model.language_model.", name))
    return next((candidate for candidate in candidates if candidate in saved_names), name)
