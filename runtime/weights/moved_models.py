"""Refuse a state dict whose model has moved to other memory, as by `model.to()`.

Nothing leads from a state dict back to its model. But each entry shares its storage with a
parameter, until the model moves. Only the storage's count of users shows that: a weak reference
cannot, since the program usually keeps the dict, and so the storage, alive.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Mapping

import torch

from runtime.base.private_names import Feature
from runtime.base.tensors.tensor_shards import list_tensor_shards
from runtime.errors import MisuseError

_MOVE_CHECK = Feature(
    "noticing that a state dict's model has moved",
    "torch",
    "after `model.to()`, a sender or receiver with a state dict goes on with the old tensors",
)

_open_checks = weakref.WeakSet["MoveCheck"]()


class MoveCheck:
    """Watches those entries of a dict whose memory belongs to a tensor outside of the dict."""

    def __init__(self, weights: object) -> None:
        is_checkable = isinstance(weights, Mapping) and _MOVE_CHECK.finds(
            torch, "_C._storage_Use_Count", "UntypedStorage._cdata"
        )
        self._weights = weights if is_checkable and isinstance(weights, Mapping) else {}
        _open_checks.add(self)
        self._borrowed = {id(tensor): weakref.ref(tensor) for _, tensor in self._list(True)}

    def check(self) -> None:
        """Raise `MisuseError` if the owner of such an entry has left its memory."""
        for name, tensor in self._list(False) if self._borrowed else ():
            if id(tensor) in self._borrowed and self._borrowed[id(tensor)]() is tensor:
                raise MisuseError(
                    f"the model no longer uses the tensor {name!r} of this dict, as after "
                    "model.to(): pass the model itself, and not its state dict"
                )

    def _list(self, is_borrowed: bool) -> list[tuple[str, torch.Tensor]]:
        """Return the tensors whose storage has another user, or those whose storage has none."""
        # The dicts of other senders and receivers are no owners either, nor is the base of a view.
        own = {id(tensor): tensor for each in list(_open_checks) for _, tensor in each._walk()}
        bases = [tensor._base for tensor in own.values() if type(tensor._base) is torch.Tensor]
        own |= {id(base): base for base in bases}
        own_counts = Counter(tensor.untyped_storage()._cdata for tensor in own.values())

        found = []
        for name, tensor in self._walk():
            storage = tensor.untyped_storage()
            # The storage's Python object is one more user.
            other_count = (
                torch._C._storage_Use_Count(storage._cdata) - own_counts[storage._cdata] - 1
            )
            if (other_count > 0) == is_borrowed:
                found.append((name, tensor))
        return found

    def _walk(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the dict's plain tensors, but no parameter, which moves with its model."""
        for name, value in list(self._weights.items()):
            for tensor in [shard.local for shard in list_tensor_shards(value)] or [value]:
                local = getattr(tensor, "_local_tensor", tensor)
                is_plain = type(local) is torch.Tensor and local.layout == torch.strided
                if is_plain and not isinstance(tensor, torch.nn.Parameter):
                    yield name, local
