"""Find the LoRA adapter of a model of peft, for a sender with `adapter_only` and its receivers.

The tensors get the names that they have in peft's files. An `AdapterDescription` travels in the
offer, so that a receiver can tell whether they mean in its model what they mean in the senders'. A
receiver thus needs no option, and refuses another rank, scaling or base model before a byte moves.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper

from runtime.base.tensors.tensor_names import PEFT_PREFIX
from runtime.errors import MisuseError
from runtime.weights import fsdp
from runtime.weights.messages import AdapterDescription, LoraSettings, WeightSample
from runtime.weights.modules import list_submodules, list_weights
from runtime.weights.peft.base_samples import check_same_base, sample_files, sample_weights
from runtime.weights.shards import LocalTensors, locate_listed_tensors

_ADAPTER_CHILDREN = frozenset(
    ["lora_A", "lora_B", "lora_dropout", "lora_embedding_A", "lora_embedding_B"]
)
"""What peft puts into a layer beside its `base_layer`. These are most of a model's modules."""
_LAYER_NUMBER = re.compile(r"(?<=\.)\d+(?=\.)")


class _AdaptedModel(NamedTuple):
    """The parts of a model, by the names that they have in peft's files or without peft."""

    tensors: dict[str, torch.Tensor]
    layers: dict[str, LoraSettings]
    base_weights: dict[str, torch.Tensor]
    module_names: list[str]


def locate_adapter(model: torch.nn.Module) -> LocalTensors:
    """Find a sender's boxes of the active adapter. Raise `MisuseError` unless it is plain LoRA.

    The model is also refused if it trains anything else, since that would stay behind.
    """
    tensors, layers, base_weights, _ = _split_model(model)
    if not layers:
        raise MisuseError("adapter_only=True, but the model has no active LoRA adapter")

    # Sample one base weight of each kind, where the weights of a kind differ only in their layer
    # number. Merging an adapter, or initializing one with PiSSA, changes only some kinds. Take no
    # more samples than that, since each waits for the GPU.
    name_by_kind = {}
    for name, weight in base_weights.items():
        if weight.requires_grad:
            raise _build_refusal(name, "is trained too", "freeze it, or publish the whole model")
        has_adapter = name.rpartition(".")[0] in layers
        name_by_kind[_LAYER_NUMBER.sub("", name), has_adapter] = name
    samples = _sample_base(model, {name: base_weights[name] for name in name_by_kind.values()})

    located = locate_listed_tensors(list_weights(tensors, writable=False), writable=False)
    located.adapter = AdapterDescription(layers, samples)
    return located


def locate_receiving_adapter(model: torch.nn.Module, offered: AdapterDescription) -> LocalTensors:
    """Find a receiver's boxes of the active adapter. Raise `MisuseError` unless `offered` fits.

    An empty description, which a receiver has before its first update, fits any adapter.
    """
    tensors, layers, base_weights, module_names = _split_model(model)
    # Compare only the modules that the receiver has. A pipeline stage lacks the others.
    for name in module_names:
        own = layers.get(name)
        if offered.layers and own != offered.layers.get(name):
            raise MisuseError(
                f"{name!r} has {_describe(own)} here, but {_describe(offered.layers.get(name))} "
                "in the senders: give both sides the same LoraConfig"
            )
    shared_names = base_weights.keys() & offered.base_samples.keys()
    own_samples = _sample_base(model, {name: base_weights[name] for name in shared_names})
    check_same_base(own_samples, offered.base_samples)

    located = locate_listed_tensors(list_weights(tensors, writable=True), writable=True)
    # Keep the senders' description, so that another replica that fetches from this receiver gets
    # the senders' samples of the base model. A quantized model could not supply them itself.
    located.adapter = offered
    return located


def _sample_base(model: Any, weights: dict[str, torch.Tensor]) -> dict[str, WeightSample]:
    """Sample weights of the base model. Those that `from_pretrained` has quantized are in files."""
    samples = sample_weights(weights)
    unwrapped = getattr(model, "module", model)
    if not getattr(unwrapped, "is_quantized", False):
        return samples
    # Also sample the quantized weights, from the model's files, since only they show whether an
    # adapter was merged. Leave out the experts, which have other shapes in the files.
    names = frozenset(name for name in weights if name.endswith(".weight"))
    commit = getattr(unwrapped.config, "_commit_hash", None)
    return _sample_loaded_files(unwrapped.name_or_path, names, commit) | samples


@cache
def _sample_loaded_files(
    model: str, names: frozenset[str], commit: str | None
) -> dict[str, WeightSample]:
    """Sample the files from which a model was loaded.

    Newer versions of transformers do not record the commit, and it need not be that of `main`.
    So return the samples on which all revisions in the hub's cache agree.
    """
    from huggingface_hub.constants import HF_HUB_CACHE

    if commit is not None or Path(model).is_dir():
        return sample_files(model, names, commit)
    repository = Path(HF_HUB_CACHE, f"models/{model}".replace("/", "--"))
    revisions = [
        sample_files(str(folder), names, None) for folder in repository.glob("snapshots/*")
    ]
    agreed = {}
    for name in names:
        candidates = [samples[name] for samples in revisions if name in samples]
        if candidates and all(sample == candidates[0] for sample in candidates):
            agreed[name] = candidates[0]
    return agreed


def _split_model(model: torch.nn.Module) -> _AdaptedModel:
    """Tell the active adapter from the base model, in one walk, since each update does this."""
    submodules: list[tuple[str, Any]] = list_submodules(model, skipped=_ADAPTER_CHILDREN)
    fsdp.reshard_modules(module for _, module in submodules)
    found = _AdaptedModel({}, {}, {}, [])
    for prefix, module in submodules:
        name = prefix.removeprefix(PEFT_PREFIX).removesuffix(".")
        found.module_names.append(name)
        for attribute, parameter in module._parameters.items():
            if parameter is not None:
                found.base_weights[f"{name.removesuffix('.base_layer')}.{attribute}"] = parameter
        adapter = _find_active_adapter(name, module)
        if adapter is not None:
            lora_a = module.lora_A[adapter]
            lora_b = module.lora_B[adapter]
            # Reshard the two matrices too, since peft's wrap policy makes each an FSDP unit of its
            # own.
            fsdp.reshard_modules([lora_a, lora_b])
            found.tensors[f"{PEFT_PREFIX}{name}.lora_A.weight"] = lora_a.weight
            found.tensors[f"{PEFT_PREFIX}{name}.lora_B.weight"] = lora_b.weight
            found.layers[name] = LoraSettings(module.r[adapter], float(module.scaling[adapter]))
    return found


def _find_active_adapter(name: str, module: Any) -> str | None:
    """Return the adapter that a module applies, if any. Refuse all but LoRA on a linear layer."""
    if isinstance(module, AuxiliaryTrainingWrapper):
        advice = "publish the whole model. merge_lora=True takes modules_to_save, but not QLoRA"
        raise _build_refusal(name, "is in modules_to_save, or has trainable tokens", advice)
    if not isinstance(module, BaseTunerLayer):
        return None
    if not isinstance(module, LoraLayer):
        raise _build_refusal(name, "has another kind of adapter", "publish the whole model")
    if module.merged or module.disable_adapters:
        raise _build_refusal(name, "has a merged or disabled adapter", "unmerge and enable it")

    adapters: list[str] = [adapter for adapter in module.active_adapters if adapter in module.r]
    if not adapters:
        return None
    if len(adapters) > 1:
        raise _build_refusal(name, "has several active adapters")
    [adapter] = adapters
    if adapter in module.lora_variant or module.lora_bias.get(adapter):
        problem = "has a variant of LoRA, such as use_dora or lora_bias"
        raise _build_refusal(name, problem, "publish the whole model")
    if hasattr(module, "parameter_name") or ".experts." in name:
        raise _build_refusal(name, "has an adapter on experts")
    if not isinstance(getattr(module.lora_A, adapter, None), torch.nn.Linear):
        raise _build_refusal(name, "has an adapter on an embedding or a convolution")
    return adapter


def _build_refusal(
    name: str, problem: str, advice: str = "publish with merge_lora=True"
) -> MisuseError:
    return MisuseError(f"adapter_only=True cannot be used, since {name!r} {problem}: {advice}")


def _describe(settings: LoraSettings | None) -> str:
    if settings is None:
        return "no adapter"
    return f"an adapter of rank {settings.rank} and scaling {settings.scaling:g}"
