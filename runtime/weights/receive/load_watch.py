"""Warn if `load` writes to a model that is in a forward pass.

Requests cannot be paused for a `load` that is no method of a module. It may need their event loop,
one of their locks, or a handler of this worker. It does not even show its model, so the evidence is
a running model whose values change.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from runtime.base import gpu
from runtime.base.concurrency.threads import start_daemon
from runtime.base.logs import advisory, warn_once
from runtime.weights.forward_passes import list_forward_passes
from runtime.weights.value_checks import ModelSamples, sample_model

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.005


class WatchedLoader:
    """Calls `load` for the batches of one transfer of the weights `name`."""

    def __init__(self, name: str, load: Callable[[Any], Any]) -> None:
        self._name = name
        self._load = load
        self._has_loaded = False

    def __call__(self, tensors: Any) -> Any:
        if self._has_loaded:
            return self._load_later_batch(tensors)
        self._has_loaded = True
        return self._load_first_batch(tensors)

    def _load_first_batch(self, tensors: Any) -> Any:
        """Look for a change within one pass, since a lock may keep `load` between two passes."""
        samples_by_pass: dict[FrameType, ModelSamples] = {}
        has_ended = threading.Event()

        def poll() -> None:
            while not has_ended.wait(_POLL_INTERVAL_S):
                self._compare_passes(samples_by_pass)

        self._compare_passes(samples_by_pass)
        poller = start_daemon("runtime-load-watch", gpu.bind_to_current(poll))
        try:
            result = self._load(tensors)
        finally:
            has_ended.set()
            poller.join()
        self._compare_passes(samples_by_pass)
        return result

    @advisory
    def _compare_passes(self, samples_by_pass: dict[FrameType, ModelSamples]) -> None:
        """Compare the model of each pass with its first samples, and forget the ended passes."""
        present = {each.frame: sample_model(each.module) for each in list_forward_passes()}
        # A pass may have ended, and let `load` begin, before its model was sampled.
        running = {each.frame for each in list_forward_passes()} & present.keys()
        for frame in samples_by_pass.keys() - running:
            del samples_by_pass[frame]
        for frame in running:
            first = samples_by_pass.setdefault(frame, present[frame])
            self._warn_if_changed(first, present[frame])

    def _load_later_batch(self, tensors: Any) -> Any:
        """Look at the passes that run between two batches, and so on a half-written model."""
        samples_by_model = _sample_running_models()
        result = self._load(tensors)
        if samples_by_model:
            self._compare_models(samples_by_model)
        return result

    @advisory
    def _compare_models(self, samples_by_model: list[tuple[Any, ModelSamples]]) -> None:
        for model, earlier in samples_by_model:
            self._warn_if_changed(earlier, sample_model(model))

    def _warn_if_changed(self, earlier: ModelSamples, later: ModelSamples) -> None:
        keys = earlier.keys() & later.keys()
        if any(earlier[key].tobytes() != later[key].tobytes() for key in keys):
            warn_once(
                log,
                f"the weights {self._name!r}: a thread is in the forward of a model that load= "
                'writes to, so its result mixes two versions. pause_mode="keep" pauses requests '
                "only if load= is a method of that module, as in load=model.load_weights. "
                "Otherwise begin each request with update()",
            )


@advisory
def _sample_running_models() -> list[tuple[Any, ModelSamples]]:
    return [(each.module, sample_model(each.module)) for each in list_forward_passes()]
