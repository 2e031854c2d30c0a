"""Keep autograd from recording what an object's `load_state_dict` computes from saved tensors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

_SET_REQUIRES_GRAD = torch.Tensor.requires_grad.__set__  # type: ignore[attr-defined]


class NoGradFor(TorchFunctionMode):
    """Runs those functions of torch without gradients that get one of some tensors, given by ids.

    An object that copies a saved parameter into an average must not give that average a graph. But
    `torch.no_grad()` would also cut the graph of what it derives from parameters of its own.
    """

    def __init__(self, tensor_ids: set[int]) -> None:
        super().__init__()
        self._tensor_ids = tensor_ids

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if func in (torch.Tensor.requires_grad_, _SET_REQUIRES_GRAD):
            # The object sets `requires_grad` itself, so it has adopted this tensor. Let autograd
            # record the tensor's operations from now on.
            self._tensor_ids.discard(id(args[0]))
        for argument in (*args, *kwargs.values()):
            values = argument if isinstance(argument, list | tuple) else [argument]
            if any(id(value) in self._tensor_ids for value in values):
                with torch.no_grad():
                    return func(*args, **kwargs)
        return func(*args, **kwargs)
