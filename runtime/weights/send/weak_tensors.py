"""Refer to a model's memory without keeping it alive.

A peer replica serves its model's own memory. Views of it would keep that memory on the GPU after
the user has moved the model away, as with `model.to("cpu")`.
"""

from __future__ import annotations

import torch

from runtime.weights.shards import LocalTensors
from runtime.weights.weak_view import WeakView


class WeakTensors:
    """A weak reference to the memory of `tensors`."""

    def __init__(self, tensors: LocalTensors) -> None:
        self._layout = tensors.layout
        self._views = {
            name: [WeakView(view) for view in views] for name, views in tensors.views.items()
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
