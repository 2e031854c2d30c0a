"""Find the LoRA adapter of a model of peft, for a sender with `adapter_only` and its receivers.

The tensors get the names that they have in peft's files. An `AdapterDescription` travels in the
offer, so that a receiver can tell whether they mean in its model what they mean in the senders'.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils.other import AuxiliaryTrainingWrapper

from runtime.base.tensor_names import PEFT_PREFIX
from runtime.errors import MisuseError
from runtime.weights import fsdp
from runtime.weights.base_samples import check_same_base, sample_weights
from runtime.weights.messages import AdapterDescription, LoraSettings
from runtime.weights.modules import list_submodules, list_weights
from runtime.weights.shards import LocalTensors, locate_listed_tensors

_SAMPLED_WEIGHTS = 16
"""Each sample waits for the GPU, and another base model differs in nearly all weights."""


def locate_adapter(model: torch.nn.Module, *, writable: bool) -> LocalTensors:
    """Find this rank's boxes of the active adapter. Raise `MisuseError` unless it is plain LoRA.

    A sender is also refused if it trains anything else, since that would stay behind.
    """
    modules = _list_modules(model)
    fsdp.reshard_modules(modules.values())
    tensors = {}
    layers = {}
    for name, module in modules.items():
        adapter = _find_active_adapter(name, module)
        if adapter is not None:
            tensors[f"{PEFT_PREFIX}{name}.lora_A.weight"] = module.lora_A[adapter].weight
            tensors[f"{PEFT_PREFIX}{name}.lora_B.weight"] = module.lora_B[adapter].weight
            layers[name] = LoraSettings(module.r[adapter], float(module.scaling[adapter]))
    if not layers:
        raise MisuseError("adapter_only=True, but the model has no active LoRA adapter")

    base_weights = _list_base_weights(modules)
    for name, weight in base_weights.items():
        if weight.requires_grad and not writable:
            raise _build_refusal(name, "is trained too", "freeze it, or publish the whole model")

    # An odd step does not stay with one kind of layer.
    step = (len(base_weights) // _SAMPLED_WEIGHTS) | 1
    samples = sample_weights(dict(list(base_weights.items())[::step]))
    located = locate_listed_tensors(list_weights(tensors, writable=writable), writable=writable)
    located.adapter = AdapterDescription(layers, samples)
    return located


def check_adapter_fits(model: torch.nn.Module, offered: AdapterDescription) -> None:
    """Raise `MisuseError` unless a receiver's model has the senders' adapter and base model."""
    modules = _list_modules(model)
    fsdp.reshard_modules(modules.values())
    for name, module in modules.items():
        adapter = _find_active_adapter(name, module)
        own = None if adapter is None else LoraSettings(module.r[adapter], module.scaling[adapter])
        if own != offered.layers.get(name):
            raise MisuseError(
                f"{name!r} has {_describe(own)} here, but {_describe(offered.layers.get(name))} "
                "in the senders: give both sides the same LoraConfig"
            )
    base_weights = _list_base_weights(modules)
    shared_names = base_weights.keys() & offered.base_samples.keys()
    own_samples = sample_weights({name: base_weights[name] for name in shared_names})
    check_same_base(own_samples, offered.base_samples)


def _list_modules(model: torch.nn.Module) -> dict[str, Any]:
    """Return all modules, by the names that they have without the wrapper of `get_peft_model`."""
    return {
        prefix.removeprefix(PEFT_PREFIX).removesuffix("."): module
        for prefix, module in list_submodules(model)
    }


def _list_base_weights(modules: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the parameters outside all adapters, by the names that they have without peft."""
    return {
        f"{name.removesuffix('.base_layer')}.{attribute}": parameter
        for name, module in modules.items()
        for attribute, parameter in module.named_parameters(recurse=False)
        if ".lora_" not in name
    }


def _find_active_adapter(name: str, module: Any) -> str | None:
    """Return the adapter that a module applies, if any. Refuse all but LoRA on a linear layer."""
    if isinstance(module, AuxiliaryTrainingWrapper):
        raise _build_refusal(name, "is in modules_to_save, or has trainable tokens")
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
    return MisuseError(f"the adapter cannot travel alone, since {name!r} {problem}: {advice}")


def _describe(settings: LoraSettings | None) -> str:
    if settings is None:
        return "no adapter"
    return f"an adapter of rank {settings.rank} and scaling {settings.scaling:g}"
