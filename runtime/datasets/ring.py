"""The shard ring: who owns a key, the same in every process and without a server."""

from __future__ import annotations

import json
from bisect import bisect
from collections.abc import Iterable, Mapping
from hashlib import blake2b

from runtime.errors import MisuseError
from runtime.given import whole


def stable_hash(key: str | bytes | int) -> int:
    data = key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")
    return int.from_bytes(blake2b(data, digest_size=8).digest())


def checked_weight(weight: float) -> float:
    if not isinstance(weight, int | float) or not 0 < weight <= 1000:
        raise MisuseError(f"weight={weight!r}: must be a number above 0, and at most 1000")
    return weight


class ConsistentHash:
    """Each node has `vnodes` × its weight points on a ring, and a key belongs to the next point.

    A node that comes or goes moves only its own keys. With 128 points, loads differ by about a tenth; `ShardManager`
    balances exactly."""

    def __init__(
        self,
        nodes: Iterable[str] = (),
        vnodes: int = 128,
        weights: Mapping[str, float] | None = None,
    ) -> None:
        self._vnodes, self._weights = whole("vnodes", vnodes, 1), dict[str, float]()
        self._points: list[tuple[int, str]] = []
        for node, weight in (
            dict.fromkeys([nodes] if isinstance(nodes, str) else nodes, 1.0) | dict(weights or {})
        ).items():
            self.add_node(node, weight)

    @property
    def nodes(self) -> list[str]:
        """Sorted."""
        return sorted(self._weights, key=str)

    def add_node(self, node: str, weight: float = 1.0) -> None:
        """A node that is there gets the new weight."""
        self._weights[node], self._points = checked_weight(weight), []

    def remove_node(self, node: str) -> None:
        """One that is not there is removed already."""
        self._weights.pop(node, None)
        self._points = []

    def get_node(self, key: str | bytes | int) -> str:
        """Raises `MisuseError` if the ring is empty."""
        if not (isinstance(key, str | bytes) or hasattr(key, "__index__")):
            raise MisuseError(f"a key is text, bytes or a whole number, not {type(key).__name__}")
        if not self._weights:
            raise MisuseError("the ring has no node: add_node() first")
        points = self._points = self._points or sorted(
            (stable_hash(f"{node}#{n}"), node)
            for node, weight in self._weights.items()
            for n in range(max(1, round(self._vnodes * weight)))
        )
        hashed = stable_hash(key if isinstance(key, str | bytes) else int(key))
        return points[bisect(points, (hashed,)) % len(points)][1]

    def get_node_for_shard(self, dataset: str, shard: int) -> str:
        """The owner of the key "dataset:shard"."""
        return self.get_node(f"{dataset}:{shard}")

    def to_json(self) -> str:
        """For `from_json`."""
        return json.dumps(
            {"vnodes": self._vnodes, "nodes": [[node, self._weights[node]] for node in self.nodes]}
        )

    @classmethod
    def from_json(cls, text: str) -> ConsistentHash:
        """Raises `MisuseError` for other text than that of `to_json`."""
        try:
            found = json.loads(text)
            return cls((), found["vnodes"], dict(found["nodes"]))
        except (ValueError, KeyError, TypeError):
            raise MisuseError(f"{text!r:.60} is not what to_json() gives") from None
