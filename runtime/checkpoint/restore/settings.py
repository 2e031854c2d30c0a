"""Tell which settings of optimizers and schedulers a script builds differently from an earlier run.

Loading a state replaces the settings, so an edit has no effect. The loaded values cannot show that,
since loops change them too. So what is compared is how the objects were built.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from runtime.base.annotations import read_signature
from runtime.base.logs import advisory
from runtime.base.tensors.local_shards import is_torch_instance
from runtime.checkpoint.restore.optimizer_search import FoundObject, find_optimizers_and_schedulers

_DERIVED_SETTINGS = ("base_lrs", "min_lrs", "schedule_phases")
"""The attributes in which torch's schedulers keep an argument that has another name."""

_built_settings = WeakKeyDictionary[Any, dict[str, str]]()
"""The settings that each object had when it was first seen."""


@advisory
def read_settings(owner: Any, name: str, *, is_new: bool = True) -> dict[str, str]:
    """Return the settings of an optimizer or a scheduler, which the script calls `name`.

    The keys and the values are Python text. Unless the object `is_new`, what a loop may have
    changed is left out.
    """
    if is_torch_instance(owner, "Optimizer"):
        values = _read_param_groups(owner, name, is_new)
    else:
        # A scheduler's other attributes say how far it has come.
        keys = {*read_signature(type(owner)).parameters, *_DERIVED_SETTINGS} - {"last_epoch"}
        values = {
            f"{name}.{key}": value for key, value in vars(owner).items() if key.lstrip("_") in keys
        }
    # Python writes an object that is no plain data as <...>.
    settings = {
        key: repr(each) for key, each in values.items() if not re.search("[<\n]", repr(each))
    }
    for number, part in enumerate(getattr(owner, "_schedulers", ())):
        settings |= read_settings(part, f"{name}._schedulers[{number}]") or {}
    return settings


@advisory
def read_built_settings(state: Any, *, is_new: bool = False) -> dict[str, str]:
    """Return the settings that the entries of a state had when this function first saw them."""
    return _read_built_settings(find_optimizers_and_schedulers(state), is_new)


def _read_built_settings(owners: list[FoundObject], is_new: bool = False) -> dict[str, str]:
    settings: dict[str, str] = {}
    for name, owner, _ in owners:
        if owner not in _built_settings:
            _built_settings[owner] = read_settings(owner, name, is_new=is_new) or {}
        settings |= _built_settings[owner]
    return settings


@advisory
def read_replaced_settings(state: Any) -> dict[str, str]:
    """Return the settings with which those objects were built that a restore has loaded."""
    loaded = [
        found
        for found in find_optimizers_and_schedulers(state)
        # An object may refer to an optimizer without saving it, and then an edit has its effect.
        if not found.attribute_depth
        or read_settings(found.value, found.expression) != _built_settings.get(found.value)
    ]
    return _read_built_settings(loaded)


@advisory
def read_settings_in_effect(state: Any, restored: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that a checkpoint of `state` records."""
    found = find_optimizers_and_schedulers(state)
    owners = {each.expression: each.value for each in found}
    return keep_ignored_settings(_read_built_settings(found), restored, owners)


def keep_ignored_settings(
    built: Mapping[str, str], restored: Mapping[str, str], owners: Mapping[str, Any]
) -> dict[str, str]:
    """Return `built` without the edits that a restore has undone, so that the next names them."""
    settings = dict(built)
    if _list_changed(restored, built):
        for owner_name, owner in owners.items():
            present = read_settings(owner, owner_name) or {}
            settings |= {name: text for name, text in present.items() if restored.get(name) == text}
    return settings


def describe_changes(saved: Mapping[str, str], built: Mapping[str, str], place: str) -> str:
    """Return which settings are built differently, and how to apply them at `place`, or "".

    The Python text is a single line, since a log record is.
    """
    changed = _list_changed(saved, built)
    if not changed:
        return ""
    subject = "settings that the script now builds differently"

    # A scheduler derives other attributes from its settings, and each rate from the one before.
    # So assignments serve only for another height of its curve, not for another shape.
    if not all(".param_groups[" in name or name.endswith(".base_lrs") for name in changed):
        edits = ", ".join(f"{name} is {saved[name]} and not {built[name]}" for name in changed)
        return (
            f"{subject}: {edits}. To apply them, do this {place}: give each of the optimizer's "
            "param_groups its new settings, with the first rate as both 'lr' and 'initial_lr', "
            "build the scheduler anew, and call its step() as often as the training has so far"
        )

    statements = []
    for name in changed:
        if name.endswith("['initial_lr']"):
            rate = name.replace("['initial_lr']", "['lr']")
            statements.append(f"{rate} *= {built[name]} / {name}")
        statements.append(f"{name} = {built[name]}")
    old_values = ", ".join(saved[name] for name in changed)
    line = f"{'; '.join(statements)}  # in place of {old_values}"
    return f"{subject}. To apply them, write {place}: {line}"


def _list_changed(saved: Mapping[str, str], built: Mapping[str, str]) -> list[str]:
    return [name for name, text in built.items() if saved.get(name, text) != text]


def _read_param_groups(optimizer: Any, name: str, is_new: bool) -> dict[str, Any]:
    values = {}
    defaults = getattr(optimizer, "defaults", {})
    for number, group in enumerate(getattr(optimizer, "param_groups", ())):
        for key, value in group.items():
            # A scheduler changes "lr", and keeps the rate of the beginning as "initial_lr".
            is_scheduled = key == "lr" and "initial_lr" in group
            is_as_built = is_new or key == "initial_lr" or value is defaults.get(key)
            if is_as_built and not is_scheduled and key not in ("params", "param_names"):
                values[f"{name}.param_groups[{number}][{key!r}]"] = value
    return values
