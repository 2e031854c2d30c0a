"""Decide which workers of a group get which arguments, and refuse arguments of the wrong form."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from runtime.cluster.calls import CallPart
from runtime.cluster.sharding import NamedSharding
from runtime.errors import MisuseError

Axes = Sequence[str] | None
"""Names of axes as users give them: a list, a single name, or None for none."""

_ItemIndex = tuple[int, ...] | None
"""The coordinates of an item on the sharded axes. None stands for the ranks that get no item."""


def check_axes(sharding: NamedSharding | None, axes: Axes) -> list[str]:
    """Return `axes` as a list. Raises `MisuseError` for an axis that the group does not have."""
    names = [axes] if isinstance(axes, str) else list(axes or ())
    for name in names:
        if sharding is None:
            raise MisuseError(f"axis {name!r}: the group has no sharding_annotations")
        sharding.get_axis_index(name)
    return names


def list_leading_ranks(sharding: NamedSharding | None, world_size: int, axes: Axes) -> list[int]:
    """Return the ranks whose coordinate is 0 on all of `axes`. Without axes these are all ranks."""
    names = check_axes(sharding, axes)
    if sharding is None:
        return list(range(world_size))
    return sharding.get_ranks_by_coord(**dict.fromkeys(names, 0))


def count_items(name: str, values: Any) -> int:
    """Return the length of the argument `name`. Raises `MisuseError` if it is no list of items."""
    is_single_value = isinstance(values, str | bytes | Mapping) or getattr(values, "ndim", 1) == 0
    if is_single_value or not hasattr(values, "__getitem__"):
        raise MisuseError(
            f"{name} is a {type(values).__name__}, not a list with an item for each worker, as "
            "shard_by_batch_size gives. To send one value to all workers, pass it in "
            "common_kwargs="
        )
    if _is_shards_and_order(values):
        raise MisuseError(
            f"{name} is the (shards, order) of shard_by_batch_size: give only the shards"
        )
    return len(values)


def _is_shards_and_order(values: Any) -> bool:
    """Return whether `values` is the pair that `shard_by_batch_size` returns with an order."""
    match values:
        case tuple([[Mapping() as first_shard, *_], [int(), *_]]):
            return hasattr(first_shard, "micro_batch_indices")
    return False


def split_into_items(
    data_list: Any, kwargs: Mapping[str, Any], common_kwargs: Mapping[str, Any] | None
) -> list[CallPart]:
    """Return the arguments for each item of `run_all_workers_multiple_data`, still without ranks.

    The items come from `data_list`, or else from `kwargs`, which are then lists of one length.
    """
    common_kwargs = _check_common_kwargs(common_kwargs, kwargs)
    parts = []
    if data_list is not None:
        for position in range(count_items("data_list", data_list)):
            item = _get_item(data_list, position)
            parts.append(CallPart((), [item], {**common_kwargs, **kwargs}))
        return parts

    lengths = {name: count_items(name, values) for name, values in kwargs.items()}
    if len(set(lengths.values())) != 1:
        raise MisuseError(
            f"give data_list, or keywords that are lists of one length, not {lengths}"
        )
    for position in range(max(lengths.values())):
        item_kwargs = {name: _get_item(values, position) for name, values in kwargs.items()}
        parts.append(CallPart((), (), {**common_kwargs, **item_kwargs}))
    return parts


def split_over_axes(
    sharding: NamedSharding,
    call: CallPart,
    axes: tuple[Axes, Axes, Axes],
    make_dummy_calls: bool,
    common_kwargs: Mapping[str, Any] | None,
) -> tuple[list[CallPart], list[int]]:
    """Return the parts of `run_all_workers_sharded_data`, and the ranks whose results count.

    `axes` are those on which the input is sharded, the input is replicated, and the output is
    replicated. An axis that is in neither of the first two is *free*.
    """
    sharded, replicated, replicated_output = (check_axes(sharding, names) for names in axes)
    input_axes = sharded + replicated
    if len(set(input_axes)) < len(input_axes):
        raise MisuseError(
            "each axis may appear only once, as sharded or as replicated: "
            f"in_sharded_axes={sharded}, replicate_on_axes={replicated}"
        )
    common_kwargs = _check_common_kwargs(common_kwargs, call.kwargs)
    free = [name for name in sharding.names if name not in input_axes]
    ranks_by_item = _group_ranks_by_item(sharding, call.ranks, sharded, free)
    axis_sizes = {axis: sharding.get_axis_size(axis) for axis in sharded}

    parts = []
    for index in sorted(ranks_by_item, key=lambda index: index or ()):
        if index is None and not make_dummy_calls:
            continue
        args = [
            _pick_item(f"argument {number}", value, index, axis_sizes)
            for number, value in enumerate(call.args, start=1)
        ]
        kwargs = {
            name: _pick_item(name, value, index, axis_sizes) for name, value in call.kwargs.items()
        }
        parts.append(CallPart(ranks_by_item[index], args, {**common_kwargs, **kwargs}))
    return parts, list_leading_ranks(sharding, sharding.size, free + replicated_output)


def _group_ranks_by_item(
    sharding: NamedSharding, ranks: Sequence[int], sharded: list[str], free: list[str]
) -> dict[_ItemIndex, list[int]]:
    """Return the ranks that get each item. On a free axis only the first rank gets one."""
    ranks_by_item: dict[_ItemIndex, list[int]] = {}
    for rank in ranks:
        coords = sharding.get_worker_coords(rank)
        index: _ItemIndex = None
        if all(coords[axis] == 0 for axis in free):
            index = tuple(coords[axis] for axis in sharded)
        ranks_by_item.setdefault(index, []).append(rank)
    return ranks_by_item


def _pick_item(name: str, nested: Any, index: _ItemIndex, axis_sizes: Mapping[str, int]) -> Any:
    """Return one item of the argument `name`, which has a level of lists for each sharded axis."""
    if index is None:
        return None
    for (axis, size), position in zip(axis_sizes.items(), index, strict=True):
        if count_items(name, nested) != size:
            raise MisuseError(f"{name} has {len(nested)} items for axis {axis!r} of size {size}")
        nested = _get_item(nested, position)
    return nested


def _get_item(values: Any, position: int) -> Any:
    # Use `iloc` if there is one, since pandas would take the position for a label.
    return getattr(values, "iloc", values)[position]


def _check_common_kwargs(
    common_kwargs: Mapping[str, Any] | None, kwargs: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return `common_kwargs` as a mapping. Raises `MisuseError` if `kwargs` has one of them."""
    common_kwargs = common_kwargs or {}
    duplicates = kwargs.keys() & common_kwargs.keys()
    if duplicates:
        raise MisuseError(f"{min(duplicates)} is given by itself and in common_kwargs")
    return common_kwargs
