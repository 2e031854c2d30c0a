"""Hand an object its trained tensors as `torch.load` would, since it may adopt them.

A point cloud that grows, for example, keeps the saved `Parameter` and makes a new optimizer for it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from runtime.base.imports import get_imported
from runtime.checkpoint.format.index import IS_PARAMETER, REQUIRES_GRAD, Leaf


class HandedParameters:
    """The parameters, and other tensors that need gradients, in the state that one object loads."""

    def __init__(self) -> None:
        self._has_trained_tensor = False
        self._made: dict[str, Any] = {}
        """The tensors of the current call by their saved chunks, so that tied ones stay tied."""

    def plan(self, read: Callable[[], Any], leaf: Leaf, live_value: Any) -> Callable[[], Any]:
        """Return a function that gives the tensor of `read` its saved class and `requires_grad`."""
        torch: Any = get_imported("torch")
        if REQUIRES_GRAD in leaf:
            requires_grad = leaf[REQUIRES_GRAD]
            is_parameter = leaf.get(IS_PARAMETER, False)
        elif type(live_value) in (torch.Tensor, torch.nn.Parameter):
            # Steps up to 0.30.0 do not say, so the tensor that is replaced has to tell.
            is_float = "float" in leaf["dtype"] or "complex" in leaf["dtype"]
            requires_grad = is_float and live_value.requires_grad and live_value.is_leaf
            is_parameter = isinstance(live_value, torch.nn.Parameter)
        else:
            return read

        if not (requires_grad or is_parameter):
            return read
        self._has_trained_tensor |= requires_grad
        return partial(self._make, read, leaf, requires_grad, is_parameter)

    def call_with_new(self, load: Callable[[], object]) -> None:
        """Call `load`, in which the planned tensors are made anew."""
        torch: Any = get_imported("torch")
        try:
            # An object that only copies such a tensor would otherwise give its copy a graph.
            with torch.no_grad() if self._has_trained_tensor else nullcontext():
                load()
        finally:
            self._made.clear()

    def _make(
        self, read: Callable[[], Any], leaf: Leaf, requires_grad: bool, is_parameter: bool
    ) -> Any:
        import torch

        key = repr((leaf, requires_grad, is_parameter))
        if key not in self._made or not leaf["chunks"]:
            tensor = read().detach()
            if is_parameter:
                tensor = torch.nn.Parameter(tensor, requires_grad=False)
            self._made[key] = tensor.requires_grad_(requires_grad)
        return self._made[key]
