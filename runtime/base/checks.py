"""Check the values that users give, as arguments in Python or as text.

The `check_` functions take an argument's name and raise a `MisuseError` that shows it. The `parse_`
functions read text and raise a `ValueError` that says what is allowed, such as "must be a whole
number". Their callers add where the text came from: a flag, a file or a variable.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from numbers import Real
from typing import Any

from runtime.errors import MisuseError

_UNLIMITED_TIMEOUT_S = 1e9
"""A timeout of this length, about 30 years, counts as no timeout. Timers overflow beyond it."""
_MAX_METADATA_BYTES = 1 << 16

_MIN_MEMORY_LIMIT = 2**20
_BYTE_SIZE_PATTERN = r"(?P<number>[0-9]+\.?[0-9]*) *(?:(?P<prefix>[KMGT])(?P<binary>I)?)?B?"
_EXPONENT_BY_UNIT_PREFIX = {None: 0, "K": 1, "M": 2, "G": 3, "T": 4}


def check_int(name: str, value: Any, minimum: int) -> int:
    """Return the argument as an int of at least `minimum`. numpy's and torch's integers count."""
    try:
        number = operator.index(value)
    except TypeError:
        number = None
    if number is None or isinstance(value, bool) or number < minimum:
        raise MisuseError(f"{name}={value!r}: must be an integer of at least {minimum}")
    return number


def check_seconds(name: str, value: Any, *, above_0: bool = False) -> float | None:
    """Return the argument as a number of seconds, or None if it means no limit."""
    if value is None:
        return None
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    is_allowed = is_number and (value > 0 or (value == 0 and not above_0))
    if not is_allowed:
        sign = "positive" if above_0 else "non-negative"
        raise MisuseError(
            f"{name}={value!r}: must be a {sign} number of seconds, or None for no limit"
        )
    if value >= _UNLIMITED_TIMEOUT_S:
        return None
    return float(value)


def check_choice[T](name: str, value: Any, choices: Sequence[T]) -> T:
    """Return the choice that the argument names. Upper and lower case do not matter."""
    try:
        return parse_choice(value, choices)
    except ValueError:
        allowed = ", ".join(map(repr, choices))
        raise MisuseError(f"{name}={value!r}: choose from {allowed}") from None


def parse_choice[T](value: object, choices: Sequence[T]) -> T:
    """Return the choice that `value` names. Upper and lower case do not matter."""
    for choice in choices:
        if _fold_case(choice) == _fold_case(value):
            return choice
    raise ValueError(f"must be one of {', '.join(map(str, choices))}")


def _fold_case(value: object) -> object:
    return value.lower() if isinstance(value, str) else value


def parse_int(text: str, minimum: int, maximum: int | None = None) -> int:
    """Read a whole number in ASCII digits that lies within the bounds."""
    if re.fullmatch(r"-?[0-9]+", text):
        number = int(text)
        if number >= minimum and (maximum is None or number <= maximum):
            return number
    allowed = f"must be a whole number of at least {minimum}"
    if maximum is not None:
        allowed += f" and at most {maximum}"
    raise ValueError(allowed)


def parse_seconds(text: str) -> float:
    """Parse a finite number of seconds that is not negative."""
    allowed = "must be a number of seconds, 0 or more"
    try:
        seconds = float(text)
    except ValueError:
        raise ValueError(allowed) from None
    if not 0 <= seconds < math.inf:
        raise ValueError(allowed)
    return seconds


def parse_size(text: str, *, gb_is_decimal: bool = False) -> int:
    """Read a number of bytes such as "8GB", "1.5 GiB", "512m" or "1024".

    "GB" means 2**30 bytes, as it does for memory. With `gb_is_decimal` it means 10**9, as it does
    for the files of Hugging Face's libraries. "GiB" always means 2**30.
    """
    size = re.fullmatch(_BYTE_SIZE_PATTERN, text.strip().upper())
    if size is None:
        raise ValueError("must be a size such as 8GB or 512MiB, or a number of bytes")
    is_decimal = gb_is_decimal and not size["binary"]
    base = 1000 if is_decimal else 1024
    unit: int = base ** _EXPONENT_BY_UNIT_PREFIX[size["prefix"]]
    return round(float(size["number"]) * unit)


def parse_memory_limit(limit: object) -> int:
    """Read a worker's `memory_limit` as bytes. Raise `ValueError` unless it is at least 1 MiB."""
    with suppress(ValueError, OverflowError):
        size = parse_size(str(limit))
        # Refuse a tiny limit: a user who writes 8 has left out the unit, and does not mean bytes.
        if size >= _MIN_MEMORY_LIMIT:
            return size
    raise ValueError("write it as '8GB' or '512MiB'")


def encode_metadata(metadata: Mapping[str, Any] | None) -> str:
    """Return a checkpoint's metadata as JSON. Tensors and arrays become numbers and lists."""
    import json

    try:
        text = json.dumps(dict(metadata or {}), default=lambda value: value.tolist())
    except (TypeError, ValueError, AttributeError):
        raise MisuseError(
            f"metadata={metadata!r:.80}: must be a dict of strings, numbers, lists and dicts"
        ) from None
    if len(text) > _MAX_METADATA_BYTES:
        raise MisuseError(
            f"metadata has {len(text):,} bytes as JSON; {_MAX_METADATA_BYTES:,} are allowed"
        )
    return text
