"""Turn the options of an actor or a task into what its role needs, and where it may run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from runtime.as_ray.refusals import refuse


class RolePlace(NamedTuple):
    """The arguments of `add_temporary_role` that decide where a role runs."""

    needs: dict[str, float]
    reservation: str | None = None
    bundle: int | None = None
    host: str | None = None
    soft_host: bool = False


def choose_place(options: Mapping[str, Any]) -> RolePlace:
    """Return the place that the checked `options` of an actor ask for."""
    strategy = options.get("scheduling_strategy", "DEFAULT")
    if strategy not in ("DEFAULT", "SPREAD"):
        refuse(f"scheduling_strategy={strategy!r}", "write 'DEFAULT' or 'SPREAD'")
    if options.get("placement_group", "default") != "default":
        refuse("the option 'placement_group'", "leave it out")
    return RolePlace(compute_needs(options))


def compute_needs(options: Mapping[str, Any]) -> dict[str, float]:
    """Return the amounts that an actor holds, by the runtime's names."""
    needs = {**options.get("resources", {}), "accelerator": options.get("num_gpus", 0)}
    # As in Ray, an actor that asks for nothing holds no CPU, and any other holds one.
    asks_for_amounts = "resources" in options or "num_gpus" in options
    needs["cpu"] = options.get("num_cpus", 1 if asks_for_amounts else 0)
    return {name: float(amount) for name, amount in needs.items() if amount}
