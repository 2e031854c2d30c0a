"""Hand an object its trained tensors as `torch.load` would, since it may adopt them.

A point cloud that grows, for example, keeps the saved `Parameter` and makes a new optimizer for it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from runtime.base.imports import get_imported
from runtime.checkpoint.format.index import IS_PARAMETER, REQUIRES_GRAD, Leaf


class RestoredParameters:
    """The parameters, and other tensors that need gradients, in the state that one object loads."""

    def __init__(self) -> None:
        self._made: dict[str, Any] = {}
        """The tensors of the current load by their saved chunks, so that tied ones stay tied."""
        self._has_trained_tensor = False
        self._trained_ids: set[int] = set()

    def plan(self, read: Callable[[], Any], leaf: Leaf, live_value: Any) -> Callable[[], Any]:
        """Return a function that gives the tensor of `read` its saved class and `requires_grad`."""
        torch: Any = get_imported("torch")
        if REQUIRES_GRAD in leaf:
            requires_grad = leaf[REQUIRES_GRAD]
            is_parameter = leaf.get(IS_PARAMETER, False)
        elif type(live_value) in (torch.Tensor, torch.nn.Parameter):
            # Steps of versions up to 0.30.0 do not record `requires_grad` and the class, so take
            # both from the tensor that is being replaced.
            is_float = "float" in leaf["dtype"] or "complex" in leaf["dtype"]
            requires_grad = is_float and live_value.requires_grad and live_value.is_leaf
            is_parameter = isinstance(live_value, torch.nn.Parameter)
        else:
            return read

        if not (requires_grad or is_parameter):
            return read
        self._has_trained_tensor |= requires_grad
        return partial(self._make, read, leaf, requires_grad, is_parameter)

    def run_load(self, load: Callable[[], object]) -> None:
        """Call `load`, which makes the planned tensors and gives them to the object."""
        try:
            if self._has_trained_tensor:
                from runtime.checkpoint.restore.no_grad import NoGradFor  # This imports torch.

                with NoGradFor(self._trained_ids):
                    load()
            else:
                load()
        finally:
            self._made.clear()
            self._trained_ids.clear()

    def _make(
        self, read: Callable[[], Any], leaf: Leaf, requires_grad: bool, is_parameter: bool
    ) -> Any:
        import torch

        key = repr((leaf, requires_grad, is_parameter))
        if key not in self._made:
            tensor = read().detach()
            if is_parameter:
                tensor = torch.nn.Parameter(tensor, requires_grad=False)
            self._made[key] = tensor.requires_grad_(requires_grad)
            if requires_grad:
                self._trained_ids.add(id(tensor))
        return self._made[key]
