"""Accept the metrics that programs record for Ray's dashboard, and drop them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self


class Gauge:
    """A value that goes up and down. Nothing shows it."""

    def __init__(
        self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None
    ) -> None:
        self.name = name

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Self:
        """Return this gauge."""
        return self

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Do nothing."""
