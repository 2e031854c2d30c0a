"""Assign keys to nodes by consistent hashing, alike in every process and without a server."""

from __future__ import annotations

import json
from bisect import bisect
from collections.abc import Iterable, Mapping

from runtime.base.checks import check_int
from runtime.base.hashing import stable_hash
from runtime.base.pickles import pickle_by_public_name
from runtime.errors import MisuseError


def check_weight(weight: float) -> float:
    """Return a worker's weight, or raise `MisuseError` if it is out of range."""
    if not isinstance(weight, int | float) or not 0 < weight <= 1000:
        raise MisuseError(f"weight={weight!r}: must be a number above 0, and at most 1000")
    return weight


@pickle_by_public_name
class ConsistentHash:
    """Assigns keys to nodes by consistent hashing, with `vnodes` × weight virtual nodes each.

    `add_node(node, weight=1.0)` adds a node or changes its weight, and `remove_node(node)` removes
    one if it is there. Only the keys of the added or removed node change owners. With `vnodes=128`,
    the nodes' shares of keys differ by about 10 %. `nodes` lists the nodes' sorted names.
    `to_json()` and `from_json(text)` save and load a ring.
    """

    def __init__(
        self,
        nodes: Iterable[str] = (),
        vnodes: int = 128,
        weights: Mapping[str, float] | None = None,
    ) -> None:
        self._vnodes = check_int("vnodes", vnodes, 1)
        self._weights: dict[str, float] = {}
        self._points: list[tuple[int, str]] = []
        """The ring. It is empty after a change, until it is needed."""

        names = [nodes] if isinstance(nodes, str) else nodes
        all_weights = dict.fromkeys(names, 1.0) | dict(weights or {})
        for node, weight in all_weights.items():
            self.add_node(node, weight)

    @property
    def nodes(self) -> list[str]:
        """Return the sorted names of the nodes."""
        return sorted(self._weights, key=str)

    def add_node(self, node: str, weight: float = 1.0) -> None:
        """Add a node, or change its weight."""
        self._weights[node] = check_weight(weight)
        self._points = []

    def remove_node(self, node: str) -> None:
        """Remove a node, if it is there."""
        self._weights.pop(node, None)
        self._points = []

    def get_node(self, key: str | bytes | int) -> str:
        """Return the owner of a key. Raises `MisuseError` if the ring is empty.

        `get_node_for_shard(dataset, shard)` looks up the key "dataset:shard".
        """
        if not (isinstance(key, str | bytes) or hasattr(key, "__index__")):
            raise MisuseError(f"a key is text, bytes or a whole number, not {type(key).__name__}")
        if not self._weights:
            raise MisuseError("the ring has no nodes: call add_node() first")
        points = self._points or self._place_points()
        self._points = points
        hashed = stable_hash(key if isinstance(key, str | bytes) else int(key))
        _, node = points[bisect(points, (hashed,)) % len(points)]
        return node

    def get_node_for_shard(self, dataset: str, shard: int) -> str:
        """Return the owner of the key "dataset:shard"."""
        return self.get_node(f"{dataset}:{shard}")

    def to_json(self) -> str:
        """Return the ring as text, for `from_json`."""
        nodes = [[node, self._weights[node]] for node in self.nodes]
        return json.dumps({"vnodes": self._vnodes, "nodes": nodes})

    @classmethod
    def from_json(cls, text: str) -> ConsistentHash:
        """Build a ring from the output of `to_json`. Raises `MisuseError` for other text."""
        try:
            fields = json.loads(text)
            return cls((), fields["vnodes"], dict(fields["nodes"]))
        except (ValueError, KeyError, TypeError):
            raise MisuseError(f"{text!r:.60} is not what to_json() gives") from None

    def _place_points(self) -> list[tuple[int, str]]:
        points = []
        for node, weight in self._weights.items():
            for number in range(max(1, round(self._vnodes * weight))):
                points.append((stable_hash(f"{node}#{number}"), node))
        return sorted(points)
