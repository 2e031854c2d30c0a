"""Compare the positions in datasets that the ranks have saved, without torch or numpy.

A position holds for another number of ranks only if all ranks were at the same step. No rank can
know that when it saves: in a loop that packs sequences, each has taken another amount.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from runtime.base.position_keys import KEYS_THAT_MAY_DIFFER_BY_RANK, POSITION_KEYS, RANKS_DIFFERED
from runtime.checkpoint.format.index import Path, decode_inline_value, open_node, walk


def is_position(node: dict[str, Any]) -> bool:
    """Return whether a node of an index is the saved read position of an ordered dataset."""
    # Check the number of entries first, so that most dicts need not be decoded.
    if "dict" not in node or not len(POSITION_KEYS) <= len(node["dict"]) <= 32:
        return False
    _, entries = open_node(node)
    return POSITION_KEYS.issubset(entries) and bool(entries["mode"] == "ordered")


def mark_differing(tree: Any, list_saved: Callable[[Path], list[Any]]) -> None:
    """Add `RANKS_DIFFERED` to each position in an index on which the ranks did not agree.

    `list_saved` gives the nodes of all ranks that have a position at a path.
    """
    positions = [(path, node) for path, node in walk(tree) if is_position(node)]
    for path, node in positions:
        states = [decode_inline_value(saved) for saved in list_saved(path)]
        places = list(_list_epochs_and_positions(states, decode_inline_value(node)))
        if any(place != places[0] for place in places):
            node["dict"].append([RANKS_DIFFERED, places])


def _list_epochs_and_positions(
    states: list[dict[str, Any]], own: dict[str, Any]
) -> Iterator[list[int]]:
    """Yield [epoch, position] of each state that belongs to the same dataset as `own`."""
    identifying_keys = own.keys() - KEYS_THAT_MAY_DIFFER_BY_RANK
    for state in states:
        if any(state.get(key) != own[key] for key in identifying_keys):
            continue
        # The end of one epoch is the same place as the start of the next.
        if state["position"] == state.get("samples"):
            yield [state["epoch"] + 1, 0]
        else:
            yield [state["epoch"], state["position"]]
