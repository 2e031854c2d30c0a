"""Provide a map from each key to several values, as an index that spares a search."""

from __future__ import annotations


class MultiMap[K, V](dict[K, dict[V, None]]):
    """Keeps an ordered set of values for each key, and forgets a key with its last value."""

    def add(self, key: K, value: V) -> None:
        self.setdefault(key, {})[value] = None

    def discard(self, key: K, value: V) -> None:
        values = self.get(key, {})
        values.pop(value, None)
        if not values:
            self.pop(key, None)

    def list_values(self, key: K) -> list[V]:
        """Return a copy of the values of `key`, in the order in which they were added."""
        return list(self.get(key, ()))
