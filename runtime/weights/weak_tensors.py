"""Refer to a model's memory without keeping it alive.

A twin serves its model's own memory. Views of it would keep that memory on the GPU after the user
has moved the model away, as with `model.to("cpu")`.
"""

from __future__ import annotations

import weakref

import torch

from runtime.weights.shards import LocalTensors


class WeakTensors:
    """A weak reference to the memory of `tensors`."""

    def __init__(self, tensors: LocalTensors) -> None:
        self._layout = tensors.layout
        self._views = {
            name: [_WeakView(view) for view in views] for name, views in tensors.views.items()
        }

    def find_tensors(self) -> LocalTensors | None:
        """Return new views of the memory, or None if any of it has been freed."""
        views: dict[str, list[torch.Tensor]] = {}
        for name, weak_views in self._views.items():
            views[name] = []
            for weak_view in weak_views:
                view = weak_view.find_view()
                if view is None:
                    return None
                views[name].append(view)
        return LocalTensors(self._layout, views)


class _WeakView:
    """Where the elements of one view lie in a storage, which others keep alive."""

    def __init__(self, view: torch.Tensor) -> None:
        # torch keeps a storage's Python object for as long as any tensor uses the storage.
        storage = view.untyped_storage()
        self._storage = weakref.ref(storage)
        self._storage_bytes = storage.nbytes()
        self._dtype = view.dtype
        self._device = view.device
        self._offset = view.storage_offset()
        self._shape = view.shape
        self._stride = view.stride()
        self._is_conj = view.is_conj()
        self._is_neg = view.is_neg()

    def find_view(self) -> torch.Tensor | None:
        """Return the view anew, or None if its storage is gone or has been resized."""
        storage = self._storage()
        # `set_` would allocate a storage again that its owner has resized to nothing.
        if storage is None or storage.nbytes() != self._storage_bytes:
            return None
        view = torch.empty(0, dtype=self._dtype, device=self._device)
        view.set_(storage, self._offset, self._shape, self._stride)
        # torch conjugates and negates lazily, so the memory alone does not give the values.
        if self._is_conj:
            view = view.conj()
        if self._is_neg:
            view = torch._neg_view(view)
        return view
