"""Read TOML, and write TOML keys and values."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from runtime.errors import ConfigError

_MAX_SHOWN_CHARACTERS = 120


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parse the file `source`. Raise a `ConfigError` that shows the wrong line."""
    import tomllib  # Imported late, since most launches read no TOML.

    try:
        return tomllib.loads(text.removeprefix("\ufeff"))
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        message = f"{source}: this is not TOML: {error}"
        line = _find_invalid_line(text, error)
        if line:
            message += f" in {line!r}"
        raise ConfigError(message) from None


def _find_invalid_line(text: str, error: Exception) -> str:
    # Take the line number from the message, since the error has no attribute for it before Python
    # 3.14. For an error at the end of the file, the message has no number, so use the last line.
    position = re.search(r"at line (\d+)", str(error))
    index = int(position[1]) - 1 if position else -1
    return text.split("\n")[index][:_MAX_SHOWN_CHARACTERS].strip(" ")


def format_pairs(table: Mapping[Any, Any]) -> list[str]:
    """Write each item of `table` as "key = value"."""
    return [f"{format_key(key)} = {format_value(value)}" for key, value in table.items()]


def format_key(key: object) -> str:
    """Write a key, in quotes where TOML needs them."""
    text = str(key)
    if re.fullmatch(r"[A-Za-z0-9_-]+", text):
        return text
    return format_value(text)


def format_value(value: Any) -> str:
    """Write a value on one line. Raise `ConfigError` if TOML has no notation for it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        # JSON's notation is TOML's, apart from DEL, which TOML wants escaped.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, Sequence) and not isinstance(value, bytes):
        return f"[{', '.join(map(format_value, value))}]"
    if isinstance(value, Mapping):
        pairs = ", ".join(format_pairs(value))
        return f"{{ {pairs} }}" if pairs else "{}"
    if hasattr(value, "isoformat"):
        return str(value.isoformat())
    raise ConfigError(f"TOML has no notation for {value!r} ({type(value).__name__})")
