"""Find the tensors that an engine's loader has not used. Loaders skip unknown names in silence."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

NamedTensors = list[tuple[str, torch.Tensor]]


def find_ignored_tensors(batch: NamedTensors, load: Callable[[NamedTensors], None]) -> list[str]:
    """Call `load`, and return the names of the tensors that it has not touched on this thread."""
    with _ArgumentRecorder({id(tensor) for _, tensor in batch}) as recorder:
        load(list(batch))  # Pass a copy, since a loader may empty its list.
    # Tied tensors share their memory, and it is enough that one of them is read.
    read_addresses = {tensor.data_ptr() for _, tensor in batch if id(tensor) in recorder.seen_ids}
    return [name for name, tensor in batch if tensor.data_ptr() not in read_addresses]


class _ArgumentRecorder(TorchFunctionMode):
    """Records which of some tensors, given by their ids, are passed to any function of torch."""

    def __init__(self, watched_ids: Collection[int]) -> None:
        super().__init__()
        self._watched_ids = watched_ids
        self.seen_ids: set[int] = set()

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        for argument in (*args, *kwargs.values()):
            values = argument if isinstance(argument, list | tuple) else [argument]
            self.seen_ids.update(id(value) for value in values if id(value) in self._watched_ids)
        return func(*args, **kwargs)
