"""Carry the position of a blend over to other weights, or to more sources.

The new order begins where the run has resumed, and each source goes on where it stood. So only the
last change is stored, however many there were.

All epochs of a source are equally long, but the epoch of a change has only a rest left. So the
reader's position moves: to as far before the new end of its epoch as that rest is long.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from runtime.datasets.blend_order import BlendOrder
from runtime.datasets.source import SavedPlace
from runtime.errors import MisuseError

_SOURCES_FORMAT = 2
"""Format 1 is a bare list of the sources' facts. A blend that was never changed still has that."""


class BlendChange(NamedTuple):
    """Where the sources stood at the last change of a blend. Positions run through all epochs."""

    epoch: int
    origin: int
    """The position at which the new order begins."""
    served: list[int]
    """How many samples each source has given before the origin."""
    served_before_epoch: list[int]
    owed: list[list[int]]
    """The source and sample of each prompt that was owed. They stand right before the origin."""

    def locate(self, order: BlendOrder, position: int) -> tuple[int, int]:
        """Return the source of a position, and how many samples that source has given before."""
        distance = position - self.origin
        if -len(self.owed) <= distance < 0:
            number, served_before = self.owed[distance]
            return number, served_before
        number, served_since = order.locate(distance)
        return number, self.served[number] + served_since

    def count_served(self, order: BlendOrder, position: int) -> list[int]:
        """Count how many samples each source has given before a position."""
        served_since = order.count(position - self.origin)
        return [before + since for before, since in zip(self.served, served_since, strict=True)]


def encode_sources(facts: Sequence[Mapping[str, Any]], change: BlendChange | None) -> str:
    """Return the text that a position stores of a blend's sources."""
    if change is None:
        return json.dumps(facts)
    return json.dumps({"format": _SOURCES_FORMAT, "facts": facts, "change": change._asdict()})


def decode_sources(saved: Mapping[str, Any]) -> tuple[list[dict[str, Any]], BlendChange | None]:
    """Return the facts of each source in a stored position, and the blend's last change."""
    stored = json.loads(saved["sources"])
    change = None
    if isinstance(stored, dict):
        if stored["format"] != _SOURCES_FORMAT:
            raise MisuseError(
                f"this position in a blend has format {stored['format']!r}, but this version reads "
                f"only up to format {_SOURCES_FORMAT}: resume with the version that has saved it"
            )
        change = BlendChange(**stored["change"])
        stored = stored["facts"]
    with_contents = zip(stored, json.loads(saved["content"]), strict=True)
    return [facts | {"content": content} for facts, content in with_contents], change


def begin_change(
    saved: Mapping[str, Any], place: SavedPlace, saved_numbers: Sequence[int | None]
) -> BlendChange:
    """Return where the sources stood at a saved place, which is the origin for now.

    `saved_numbers` has the number that each of today's sources had then, or None if it is new.
    """
    facts, last_change = decode_sources(saved)
    nothing = [0] * len(facts)
    last_change = last_change or BlendChange(0, 0, nothing, nothing, [])
    order = BlendOrder(saved["weights"], is_normalized=True)

    def renumber(counts: Sequence[int]) -> list[int]:
        return [0 if number is None else counts[number] for number in saved_numbers]

    epoch_start = place.epoch * saved["samples"]
    origin = epoch_start + place.position
    served_before_epoch = last_change.count_served(order, epoch_start)
    if place.epoch == last_change.epoch:
        served_before_epoch = last_change.served_before_epoch
    owed = [last_change.locate(order, position) for position in place.owed]
    return BlendChange(
        epoch=place.epoch,
        origin=origin,
        served=renumber(last_change.count_served(order, origin)),
        served_before_epoch=renumber(served_before_epoch),
        owed=[[saved_numbers.index(number), sample] for number, sample in owed],
    )
