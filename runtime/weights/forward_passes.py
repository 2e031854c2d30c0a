"""Find the forward passes that run in this process, and the modules that hold some weights."""

from __future__ import annotations

import sys
import threading
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple

import torch

from runtime.base.tensors.local_shards import is_sharded
from runtime.base.tensors.tensor_shards import list_tensor_shards
from runtime.weights.shards import Weights

_LOCK_TYPES = (type(threading.Lock()), type(threading.RLock()))


class ModelModules:
    """The modules that compute with `weights`. A state dict shows them only by its memory."""

    def __init__(self, weights: Weights) -> None:
        self._module_ids: set[int] = set()
        self._addresses: set[int] = set()
        if isinstance(weights, torch.nn.Module):
            self._module_ids = set(map(id, weights.modules()))
        else:
            tensors = [value for value in weights.values() if isinstance(value, torch.Tensor)]
            for value in weights.values():
                tensors += [shard.local for shard in list_tensor_shards(value)]
            # Leave out the address 0, which all empty tensors and most wrapper subclasses have.
            self._addresses = set(map(_find_address, tensors)) - {0}

    def __contains__(self, module: torch.nn.Module) -> bool:
        if self._module_ids:
            return id(module) in self._module_ids
        return not self._addresses.isdisjoint(map(_find_address, module.parameters(recurse=False)))

    def is_used_by(self, forward_pass: ForwardPass) -> bool:
        """Return whether a pass is inside of the model."""
        running = [forward_pass.module, *forward_pass.callees]
        if not self._module_ids:
            # The weights are a state dict, which identifies only the modules that own parameters.
            # The running module may merely call those, so check its submodules too.
            running += forward_pass.module.modules()
        return any(module in self for module in running)


def _find_address(tensor: Any) -> int:
    local = tensor.detach().to_local() if is_sharded(tensor) else tensor
    return int(local.data_ptr())


class ForwardPass(NamedTuple):
    """The outermost call of a `forward` in one thread."""

    module: torch.nn.Module
    callees: list[torch.nn.Module]
    """The modules that it is calling now."""


def is_in_forward_pass(weights: Weights) -> bool:
    """Return whether a thread is inside the `forward` of the model. Compiled code is not seen."""
    # Keep the frames out of local variables. They include this very frame, so a variable would form
    # a reference cycle that keeps the callers' tensors alive.
    passes = list(filter(None, map(_find_forward_pass, sys._current_frames().values())))
    return bool(passes) and any(map(ModelModules(weights).is_used_by, passes))


def _find_forward_pass(innermost: FrameType) -> ForwardPass | None:
    frames = [frame for frame, _ in walk_stack(innermost) if frame.f_code.co_name == "forward"]
    owners = [(frame, frame.f_locals.get("self")) for frame in frames]
    calls = [(frame, owner) for frame, owner in owners if isinstance(owner, torch.nn.Module)]
    if not calls:
        return None
    frame, module = calls.pop()
    has_lock = any(isinstance(value, _LOCK_TYPES) for value in list(vars(module).values()))
    if has_lock and frame is innermost:
        # The module has a lock, and its `forward` is the innermost frame. It may not have begun to
        # compute, and be waiting at that lock for the update to end. So do not count it.
        return None
    return ForwardPass(module, [callee for _, callee in calls])
