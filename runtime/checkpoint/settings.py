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
from runtime.base.local_shards import is_torch_instance

_built_settings = WeakKeyDictionary[Any, dict[str, str]]()
"""The settings that each object had when it was first seen."""


def read_settings(owner: Any, name: str, *, is_new: bool = True) -> dict[str, str]:
    """Return the settings of an optimizer or a scheduler, which the script calls `name`.

    The keys and the values are Python text. Unless the object `is_new`, what a loop may have
    changed is left out.
    """
    if is_torch_instance(owner, "Optimizer"):
        values = {
            f"{name}.param_groups[{number}][{key!r}]": value
            for number, group in enumerate(getattr(owner, "param_groups", ()))
            for key, value in group.items()
            # A scheduler keeps the rate that the optimizer was built with as "initial_lr".
            if key not in ("params", "param_names") and not (key == "lr" and "initial_lr" in group)
            if is_new or key == "initial_lr" or value is getattr(owner, "defaults", {}).get(key)
        }
    else:
        # A scheduler's other attributes say how far it has come.
        keys = {*read_signature(type(owner)).parameters, "base_lrs"} - {"last_epoch"}
        values = {
            f"{name}.{key}": value for key, value in vars(owner).items() if key.lstrip("_") in keys
        }
    # Python writes an object that is no plain data as <...>.
    settings = {
        key: repr(each) for key, each in values.items() if not re.search("[<\n]", repr(each))
    }
    for number, part in enumerate(getattr(owner, "_schedulers", ())):
        settings |= read_settings(part, f"{name}._schedulers[{number}]")
    return settings


def read_built_settings(state: Any, *, is_new: bool = False) -> dict[str, str]:
    """Return the settings that the entries of a state had when this function first saw them."""
    settings: dict[str, str] = {}
    for key, owner in state.items() if isinstance(state, Mapping) else ():
        if is_torch_instance(owner, "Optimizer") or is_torch_instance(owner, "LRScheduler"):
            if owner not in _built_settings:
                _built_settings[owner] = read_settings(owner, f"state[{key!r}]", is_new=is_new)
            settings |= _built_settings[owner]
    return settings


def describe_changes(saved: Mapping[str, str], built: Mapping[str, str]) -> list[str]:
    """Return a line of Python for each setting that is built differently, which applies it."""
    lines = []
    for name, text in built.items():
        if saved.get(name, text) != text:
            # Many schedulers compute each rate from the one before.
            rate = name.replace("['initial_lr']", "['lr']")
            scaling = f"{rate} *= {text} / {name}; " if rate != name else ""
            lines.append(f"{scaling}{name} = {text}  # in place of {saved[name]}")
    return lines
