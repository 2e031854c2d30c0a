"""Notice that a restore leaves a buffer uninitialized, as it is after `to_empty()`.

No state dict has such a buffer, so it is compared with the sample that the saving run has noted.
Counters and caches differ from that too, and begin with zeros as new memory may. So a buffer is
judged only if its saved values show that a formula has made them. `Tensor._version` is no evidence:
a right buffer may never have been written in place, and DDP copies uninitialized ones in place.

A program may still fill the buffer after the restore. So it is warned only if the buffer is still
the same at its next optimizer step, save or restore, or at its exit.
"""

from __future__ import annotations

import atexit
import logging
import sys
import weakref
from collections import defaultdict
from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from runtime.base.logs import advisory, warn_once
from runtime.base.tensors import module_facts
from runtime.base.tensors.local_shards import is_tensor, is_torch_instance
from runtime.checkpoint.format.index import Path, format_path
from runtime.checkpoint.live_modules import ModuleFinder, is_known_as_shared
from runtime.checkpoint.module_notes import BufferSample, ModuleNote, sample_buffer
from runtime.errors import join_names

log = logging.getLogger(__name__)

_MAX_SCALING = 1000
"""The largest factor by which a program is taken to have scaled a buffer on purpose."""
_MIN_SERIES_LENGTH = 8
"""Fewer values may be in order by chance."""


class _Suspect(NamedTuple):
    """A buffer that looked uninitialized after a restore."""

    sample: BufferSample
    model: weakref.ref[Any]
    table: Mapping[str, Any]
    """The buffers of its own module. They outlive the model, which may be gone at the exit."""

    def is_unchanged(self, name: str) -> bool:
        model = self.model()
        if model is None:
            return _sample_entry(self.table, name) == self.sample
        module = _map_buffers_to_modules(model).get(name)
        return module is not None and _sample_entry(module._buffers, name) == self.sample


_suspects: dict[tuple[str, str], _Suspect] = {}
"""By the place of the model, and the name of the buffer."""
_copied_landmarks: set[str] = set()
"""Those of the dicts that had copies of weights. Their modules are searched once, as it is slow."""


class BufferCheck:
    """Collects the modules of one restore, and then compares their buffers with the `notes`."""

    def __init__(self, notes: Mapping[str, ModuleNote]) -> None:
        self._notes = {place: note for place, note in notes.items() if note.unsaved_buffers}
        self._targets: dict[Path, Any] = {}
        """By its path, each module, or the landmark of each dict of weights."""

    def add_object(self, path: Path, owner: Any) -> None:
        """Record an object that is being restored."""
        if self._notes and is_torch_instance(owner, "Module"):
            self._targets[path] = owner

    def add_tensor(self, path: Path, present: Any) -> None:
        """Record the value that the program has in the place of a saved tensor."""
        is_landmark = path and any(path[-1] == note.landmark for note in self._notes.values())
        if is_landmark and is_tensor(present):
            self._targets.setdefault(path[:-1], present)

    @advisory
    def find_suspects(self) -> None:
        """Compare the buffers of the recorded models, once these are restored."""
        finder = ModuleFinder()
        while self._targets:
            path, target = self._targets.popitem()
            place = format_path(path)
            note = self._notes.get(place)
            if note is None or not any(map(_follows_formula, note.unsaved_buffers.values())):
                continue
            owners = [target] if is_torch_instance(target, "Module") else []
            if is_tensor(target) and note.landmark not in _copied_landmarks:
                owners = finder.find_owners(note.landmark, target)
                if not is_known_as_shared(note.landmark, target):
                    _copied_landmarks.add(note.landmark)
            if len(owners) == 1:
                _add_suspects(owners[0], place, note)


def _add_suspects(model: Any, place: str, note: ModuleNote) -> None:
    reference = weakref.ref(model)

    def forget_if_replaced(name: str) -> None:
        # A module that dies before its model has been replaced, with all its buffers.
        if reference() is not None:
            _suspects.pop((place, name), None)

    for name, module in _map_buffers_to_modules(model).items():
        saved = note.unsaved_buffers.get(name)
        if saved is None or not _follows_formula(saved):
            continue
        sample = _sample_entry(module._buffers, name)
        if sample is not None and _looks_uninitialized(sample, saved):
            _suspects[place, name] = _Suspect(sample, reference, module._buffers)
            weakref.finalize(module, forget_if_replaced, name).atexit = False
            _watch_steps_and_exit()


@advisory
def warn_of_suspects() -> None:
    """Warn of the buffers that looked uninitialized at a restore, and have not changed since."""
    names_by_place = defaultdict[str, list[str]](list)
    suspects = _suspects.copy()
    _suspects.clear()
    for (place, name), suspect in suspects.items():
        if suspect.is_unchanged(name):
            names_by_place[place].append(name)
    for place, names in names_by_place.items():
        warn_once(
            log,
            f"{place} has buffers that are in no state dict, and whose values are unlike those "
            f"of the run that saved it: {join_names(names, 3)}. restore() does not fill "
            "them, so unless they are caches, the model computes something else. "
            "After to_empty(), initialize it before every restore(), as with init_weights()",
        )


@cache  # The hook stays, since torch fails if one is removed while the hooks run.
def _watch_steps_and_exit() -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    def check_before_step(*_: Any) -> None:
        if not sys.modules["torch"].compiler.is_compiling():
            warn_of_suspects()

    register_optimizer_step_pre_hook(check_before_step)
    atexit.register(warn_of_suspects)


def _map_buffers_to_modules(model: Any) -> dict[str, Any]:
    """Return, by the name of each buffer in a model, the module that has it."""
    return {
        name_prefix + attribute: module
        for module, _, name_prefix in module_facts.walk_modules(module_facts.Submodule(model))
        for attribute, _ in module._buffers.items()
    }


def _sample_entry(table: Mapping[str, Any], name: str) -> BufferSample | None:
    """Sample a buffer among those of its module, given its name in the whole model."""
    attribute = name.rpartition(".")[2]
    buffer = dict(table.items()).get(attribute)  # The table of TorchScript has no `get`.
    return sample_buffer(buffer) if module_facts.is_readable(buffer) else None


def _follows_formula(sample: BufferSample) -> bool:
    """Return whether values have an order that neither counts nor activations have."""
    values = np.array(sample.values)
    distinct_count = len(set(sample.values))
    directions = set(np.sign(np.diff(values)))

    # Frequencies, positions and slopes only rise, or only fall.
    is_series = len(values) >= _MIN_SERIES_LENGTH and directions in ({1}, {-1})
    peak = abs(values).max(initial=0)
    is_cosine_table = distinct_count > 2 and module_facts.are_buffers_alike([peak], [1])
    is_square = len(sample.shape) > 1 and sample.shape[-1] == sample.shape[-2] > 1
    is_attention_mask = is_square and distinct_count <= 2 and peak == 1
    return is_series or is_cosine_table or is_attention_mask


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
