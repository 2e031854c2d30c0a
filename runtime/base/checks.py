"""Numbers as users give them: of any make (numpy's, a tensor's), Python's own from here on."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from numbers import Real
from typing import Any

from runtime.errors import MisuseError

_FOR_EVER_S = 1e9
"""Timeouts from there on, some 30 years, are none."""


def check_int(what: str, value: Any, least: int) -> int:
    """`value`, the argument `what`, as an int from `least` on; else `MisuseError`."""
    try:
        number = operator.index(value)
    except TypeError:
        number = least - 1
    if isinstance(value, bool) or number < least:
        raise MisuseError(f"{what}={value!r}: allowed are whole numbers from {least} on")
    return number


def check_seconds(what: str, value: Any, *, above_0: bool = False) -> float | None:
    """`value`, the argument `what`, as seconds; None for no limit. `MisuseError` for what is neither."""
    if value is None:
        return None
    number = isinstance(value, Real) and not isinstance(value, bool)
    if not number or not (value > 0 or (value == 0 and not above_0)):
        least = "above 0" if above_0 else "from 0 on"
        raise MisuseError(f"{what}={value!r}: allowed are seconds {least}, or None for no limit")
    return float(value) if value < _FOR_EVER_S else None


def encode_metadata(metadata: Mapping[str, Any] | None) -> str:
    """Small facts as JSON; tensors and arrays become numbers and lists. Raises `MisuseError`."""
    import json

    try:
        text = json.dumps(dict(metadata or {}), default=lambda value: value.tolist())
    except (TypeError, ValueError, AttributeError):
        raise MisuseError(
            f"metadata={metadata!r:.80}: must be a dict of texts, numbers, lists and dicts"
        ) from None
    if len(text) > 1 << 16:
        raise MisuseError(f"metadata has {len(text):,} bytes as JSON; 65,536 are allowed")
    return text
