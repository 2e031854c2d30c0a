"""Restore an object whose `state_dict()` holds those of sharded optimizers, as for Muon with AdamW.

A new optimizer has no state that would show how its moments are sharded. So each of those dicts is
traced to the optimizer that has returned it, whose parameters tell.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from runtime.base.logs import advisory, warn_once
from runtime.base.tensors.local_shards import is_sharded
from runtime.checkpoint.format.index import SCALARS, format_path
from runtime.checkpoint.restore import objects, optimizer_search, optimizers
from runtime.checkpoint.restore.objects import ObjectPlan, Template
from runtime.checkpoint.snapshot import Snapshot

log = logging.getLogger(__name__)


def plan_wrapper(owner: Any) -> ObjectPlan:
    """Plan to restore an object that is neither a module nor restored as an optimizer."""
    own, templates = _trace_state_dict(owner)
    return objects.plan_other_object(owner, own, templates)


def _trace_state_dict(owner: Any) -> tuple[Any, dict[int, Template]]:
    """Return an object's `state_dict()`, and by their ids the templates for the moments in it."""
    returned: list[tuple[Any, Any]] = []

    def record(optimizer: Any, state: Any) -> None:
        returned.append((optimizer, state))

    with ExitStack() as hooks:
        for optimizer in _find_sharded_optimizers(owner) or ():
            hooks.enter_context(optimizer.register_state_dict_post_hook(record))
        own = owner.state_dict()

    templates = {}
    for optimizer, state in returned:
        if "state" in state and "param_groups" in state:
            template = optimizers.make_state_template(optimizer, state["param_groups"])
            # Moments that exist already are filled in place.
            template.update(objects.select_entries_restored_in_place(state["state"], {}) or {})
            templates[id(state["state"])] = template
    return own, templates


@advisory
def _find_sharded_optimizers(owner: Any) -> list[Any]:
    """Return the inner optimizers that have DTensors, and whose hooks torch has set up."""
    return [
        optimizer
        for optimizer in optimizer_search.find_inner_optimizers(owner)
        if "defaults" in vars(optimizer)
        and any(is_sharded(each) for group in optimizer.param_groups for each in group["params"])
    ]


@advisory
def warn_of_hidden_optimizers(snapshot: Snapshot) -> None:
    """Warn of an object with sharded moments that a restore could not trace to their optimizer."""
    for path, owner, state in snapshot.other_states:
        if not any(map(_has_sharded_moments, _list_optimizer_states(state))):
            continue
        own, templates = _trace_state_dict(owner)
        states = filter(_has_sharded_moments, _list_optimizer_states(own))
        if any(id(each) not in templates for each in states):
            warn_once(
                log,
                f"{format_path(path)} has the sharded state of an optimizer that a restore cannot "
                f"find, so a new process would get whole tensors: {objects.OPTIMIZER_ADVICE}",
            )


def _list_optimizer_states(value: Any) -> list[Mapping[Any, Any]]:
    """Return the entry "state" of each optimizer's dict within a value."""
    if isinstance(value, Mapping):
        if "param_groups" in value and isinstance(value.get("state"), Mapping):
            return [value["state"]]
        value = list(value.values())
    if not isinstance(value, list | tuple) or SCALARS.issuperset(map(type, value)):
        return []
    return [state for item in value for state in _list_optimizer_states(item)]


def _has_sharded_moments(state: Mapping[Any, Any]) -> bool:
    # `get_state_dict` has names in place of numbers, and creates the moments of a new optimizer.
    return any(
        isinstance(key, int) and any(map(is_sharded, moments.values()))
        for key, moments in state.items()
    )
