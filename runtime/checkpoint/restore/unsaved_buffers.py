"""Notice that a restore leaves a buffer uninitialized, as it is after `to_empty()`.

No state dict has such a buffer, so it is compared with the sample that the saving run has noted.
A program may still fill it after the restore, and a forward pass changes a counter or a cache. So
a training is warned only if the buffer is still the same just before its first optimizer step.
"""

from __future__ import annotations

import logging
import sys
import weakref
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from runtime.base.logs import advisory, warn_once
from runtime.base.tensors import module_facts
from runtime.base.tensors.local_shards import is_tensor, is_torch_instance
from runtime.checkpoint.format.index import Path, format_path
from runtime.checkpoint.live_modules import ModuleFinder
from runtime.checkpoint.module_notes import BufferSample, ModuleNote, sample_buffer
from runtime.errors import join_names

log = logging.getLogger(__name__)

_MAX_SCALING = 1000
"""The largest factor by which a program is taken to have scaled a buffer on purpose."""


class _Suspect(NamedTuple):
    """A restored module, with the present samples of the buffers that look uninitialized."""

    module: weakref.ref[Any]
    place: str
    samples: dict[str, BufferSample]


_suspects: list[_Suspect] = []


class BufferCheck:
    """Collects the modules of one restore, and then compares their buffers with the `notes`."""

    def __init__(self, notes: Mapping[str, ModuleNote]) -> None:
        self._notes = {place: note for place, note in notes.items() if note.unsaved_buffers}
        self._landmarks = {note.landmark for note in self._notes.values()}
        self._targets: dict[str, Any] = {}
        """By its place, each module, or else the landmark tensor of a dict of weights."""
        self.has_optimizer = False

    def add_object(self, path: Path, owner: Any) -> None:
        """Record an object that is being restored."""
        self.has_optimizer |= is_torch_instance(owner, "Optimizer")
        if is_torch_instance(owner, "Module"):
            self._targets[format_path(path)] = owner

    def add_tensor(self, path: Path, present: Any) -> None:
        """Record the value that the program has in the place of a saved tensor."""
        if path and path[-1] in self._landmarks and is_tensor(present):
            place = format_path(path[:-1])
            if place in self._notes and self._notes[place].landmark == path[-1]:
                self._targets.setdefault(place, present)

    @advisory
    def run(self) -> None:
        """Compare the buffers. Warn at once unless the program has restored an optimizer."""
        finder = ModuleFinder()
        for place, note in self._notes.items():
            target = self._targets.pop(place, None)
            owners = [] if target is None else [target]
            if is_tensor(target):
                owners = finder.find_owners(note.landmark, target)
            if len(owners) != 1:
                continue
            samples = {
                name: sample
                for name, sample in _sample_buffers(owners[0], note.unsaved_buffers).items()
                if _looks_uninitialized(sample, note.unsaved_buffers[name])
            }
            if samples:
                _suspects.append(_Suspect(weakref.ref(owners[0]), place, samples))

        if not self.has_optimizer:
            warn_of_suspects()
        elif _suspects:
            _watch_optimizer_steps()


@advisory
def warn_of_suspects() -> None:
    """Warn of the buffers that looked uninitialized at a restore, and have not changed since."""
    while _suspects:
        reference, place, samples = _suspects.pop(0)
        module = reference()
        present = {} if module is None else _sample_buffers(module, samples)
        unchanged = [name for name, sample in present.items() if sample == samples[name]]
        if unchanged:
            warn_once(
                log,
                f"{place} has buffers that are in no state dict, and whose values are unlike those "
                f"of the run that saved it: {join_names(unchanged, 3)}. restore() does not fill "
                "them, so unless they are caches or counters, the model computes something else. "
                "After to_empty(), initialize it before every restore(), as with init_weights()",
            )


@cache  # The hook stays, since torch fails if one is removed while the hooks run.
def _watch_optimizer_steps() -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    def check_before_step(*_: Any) -> None:
        if not sys.modules["torch"].compiler.is_compiling():
            warn_of_suspects()

    register_optimizer_step_pre_hook(check_before_step)


def _sample_buffers(module: Any, wanted: Mapping[str, Any]) -> dict[str, BufferSample]:
    submodules = module_facts.walk_modules(module_facts.Submodule(module))
    buffers = module_facts.find_unsaved_buffers(submodules, saved_names=())
    return {name: sample_buffer(buffers[name]) for name in wanted if name in buffers}


def _looks_uninitialized(present: BufferSample, saved: BufferSample) -> bool:
    """Return whether a buffer differs by more than another setting, such as a rotary base, does."""
    if present.shape != saved.shape or module_facts.are_buffers_alike(present.values, saved.values):
        return False
    now, before = np.array(present.values), np.array(saved.values)
    peak, saved_peak = abs(now).max(), abs(before).max()

    # Other frequencies keep their signs and their order.
    trend, saved_trend = [np.sign([*values, *np.diff(values)]) for values in (now, before)]
    has_similar_size = saved_peak / _MAX_SCALING < peak < saved_peak * _MAX_SCALING
    if has_similar_size and np.array_equal(trend, saved_trend):
        return False

    # A table of their cosines keeps its amplitude. Memory that is all zeros and ones is no table.
    is_table = len(set(present.values)) > 2
    return not (is_table and module_facts.are_buffers_alike([peak], [saved_peak]))
