"""Notice that a state holds a copy in place of what is being trained."""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

from runtime.base.logs import advisory
from runtime.base.tensors import fsdp_groups
from runtime.base.tensors.local_shards import is_torch_instance
from runtime.checkpoint.format.index import MisfitError, Path, format_path

log = logging.getLogger(__name__)


def refuse_gathered_parameters(targets: Iterable[tuple[Path, Any]]) -> None:
    """Raise `MisfitError` for a tensor that FSDP2 overwrites from its shards at the next gather."""
    paths = {id(tensor): path for path, tensor in targets if is_torch_instance(tensor, "Parameter")}
    groups = fsdp_groups.iter_all_groups() if paths else ()
    for owner in (owner for group in groups for owner in group.fsdp_params):
        gathered = fsdp_groups.get_gathered_form(owner)
        if id(gathered) in paths:
            raise MisfitError(
                f"{format_path(paths[id(gathered)])} is FSDP2's gathered copy of a parameter, so "
                "the model would keep its old values: collect the parameters after fully_shard, "
                "and before the first forward pass"
            )


@advisory
def warn_of_early_optimizer_dicts(state: Mapping[Any, Any]) -> None:
    """Warn of an entry that is an optimizer's `state_dict()` from before its first step."""
    # Beside the optimizer itself, a program may keep such a dict to start anew from it.
    if any(is_torch_instance(value, "Optimizer") for value in state.values()):
        return
    for key, value in state.items():
        if isinstance(value, dict) and "param_groups" in value and value.get("state") == {}:
            _warn_if_optimizer_has_state(key, _count_parameters(value["param_groups"]))


@cache  # This searches all objects of the process, so it runs once.
@advisory
def _warn_if_optimizer_has_state(key: Any, group_sizes: tuple[int, ...]) -> None:
    """Warn if all optimizers with such groups have state. A dict does not say whose it is."""
    kinds = [sys.modules["torch"].optim.Optimizer] if "torch" in sys.modules else []
    for kind in kinds:
        kinds += kind.__subclasses__()
    have_state = [
        any(value.state.values())
        for value in gc.get_referrers(*kinds)
        if type(value) in kinds
        and _count_parameters(getattr(value, "param_groups", ())) == group_sizes
    ]
    if have_state and all(have_state):
        log.warning(
            f"{format_path((key,))} is a state_dict() from before the optimizer's first step, so "
            "the checkpoint lacks its moments: put the optimizer itself into the state"
        )


def _count_parameters(groups: Iterable[Mapping[str, Any]]) -> tuple[int, ...]:
    return tuple(len(group.get("params", ())) for group in groups)
