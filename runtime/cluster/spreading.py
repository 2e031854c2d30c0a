"""Which workers of a group get which arguments. Everything that can be wrong with a call's form is found here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from runtime.cluster.calls import CallPart
from runtime.cluster.sharding import NamedSharding
from runtime.errors import MisuseError

Axes = Sequence[str] | None


def check_axes(sharding: NamedSharding | None, given: Axes) -> list[str]:
    names = [given] if isinstance(given, str) else list(given or ())
    for name in names:
        if sharding is None:
            raise MisuseError(f"axis {name!r}: the group has no sharding_annotations")
        sharding.get_axis_index(name)
    return names


def list_leading_ranks(sharding: NamedSharding | None, size: int, axes: Axes) -> list[int]:
    """The ranks that are first on these axes."""
    names = check_axes(sharding, axes)
    return sharding.get_ranks_by_coord(**dict.fromkeys(names, 0)) if sharding else list(range(size))


def count_items(name: str, values: Any) -> int:
    if (
        isinstance(values, str | bytes | Mapping)
        or not hasattr(values, "__getitem__")
        or getattr(values, "ndim", 1) == 0
    ):
        raise MisuseError(
            f"{name} is a {type(values).__name__}, not a list with an item for each worker, as shard_by_batch_size gives; common_kwargs= go to all"
        )
    match values:
        case tuple([[Mapping() as shard, *_], [int(), *_]]) if hasattr(
            shard, "micro_batch_indices"
        ):
            raise MisuseError(
                f"{name} is the (shards, order) of shard_by_batch_size: give only the shards"
            )
    return len(values)


def _item_at(values: Any, position: int) -> Any:
    # pandas would take the number for a label.
    return getattr(values, "iloc", values)[position]


def split_into_items(
    data_list: Any, lists: Mapping[str, Any], common: Mapping[str, Any] | None
) -> list[CallPart]:
    """The calls of `run_all_workers_multiple_data`, still without their ranks."""
    common = _common(common, lists)
    if data_list is not None:
        return [
            CallPart((), [_item_at(data_list, n)], {**common, **lists})
            for n in range(count_items("data_list", data_list))
        ]
    lengths = {name: count_items(name, values) for name, values in lists.items()}
    if len(set(lengths.values())) != 1:
        raise MisuseError(
            f"give data_list, or keywords that are lists of one length, not {lengths}"
        )
    return [
        CallPart(
            (), (), {**common, **{name: _item_at(values, n) for name, values in lists.items()}}
        )
        for n in range(max(lengths.values()))
    ]


def split_over_axes(
    sharding: NamedSharding,
    given: CallPart,
    axes: tuple[Axes, Axes, Axes],
    dummies: bool,
    common: Mapping[str, Any] | None,
) -> tuple[list[CallPart], list[int]]:
    """`axes`: sharded, replicated, and with replicated output. Gives the calls, and the ranks whose results count."""
    cut, copied, equal = (check_axes(sharding, some) for some in axes)
    if len({*cut, *copied}) < len(cut) + len(copied):
        raise MisuseError(
            f"an axis is either sharded or replicated, and once: in_sharded_axes={cut}, replicate_on_axes={copied}"
        )
    common = _common(common, given.kwargs)
    free = [name for name in sharding.names if name not in cut + copied]
    # By an item's place on the sharded axes; None for the ranks that get no item.
    ranks: dict[tuple[int, ...] | None, list[int]] = {}
    for rank in given.ranks:
        at = sharding.get_worker_coords(rank)
        place = None if any(at[name] for name in free) else tuple(at[name] for name in cut)
        ranks.setdefault(place, []).append(rank)

    def own(name: str, value: Any, place: tuple[int, ...] | None) -> Any:
        for axis, index in zip(cut, place or (), strict=False):
            if count_items(name, value) != sharding.get_axis_size(axis):
                raise MisuseError(
                    f"{name} has {len(value)} items for axis {axis!r} of size {sharding.get_axis_size(axis)}"
                )
            value = _item_at(value, index)
        return None if place is None else value

    parts = [
        CallPart(
            to,
            [own(f"argument {n + 1}", v, place) for n, v in enumerate(given.args)],
            {**common, **{k: own(k, v, place) for k, v in given.kwargs.items()}},
        )
        for place, to in sorted(ranks.items(), key=lambda item: item[0] or ())
        if dummies or place is not None
    ]
    return parts, list_leading_ranks(sharding, sharding.size, free + equal)


def _common(common: Mapping[str, Any] | None, others: Mapping[str, Any]) -> Mapping[str, Any]:
    if twice := others.keys() & (common or {}).keys():
        raise MisuseError(f"{min(twice)} is given by itself and in common_kwargs")
    return common or {}
