"""Fits text into the columns of a terminal: it cleans, measures, wraps and clips it."""

from __future__ import annotations

import re

UNSAFE_CHARACTER_PATTERN = r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
"""The characters that can steer a terminal or reorder a line, and lone surrogates.

`str.isprintable` would not do. It also rejects the spaces and joiners of other scripts, and all
characters that are newer than the running Python.
"""
ESCAPE_SEQUENCE_PATTERN = r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|[ -/]*[0-~])|\x0f"
"""The commands for a terminal. `tput sgr0` also selects a character set, with `ESC ( B` or SI."""


def sanitize(text: str) -> str:
    """Remove colours and control characters, so that the text can also be read from a file.

    Surrogates, which stand for the undecodable bytes of a file name, are escaped.
    """
    text = text.encode(errors="backslashreplace").decode()
    text = re.sub(ESCAPE_SEQUENCE_PATTERN, "", text)
    return re.sub(rf"(?!\n){UNSAFE_CHARACTER_PATTERN}", "\ufffd", text.expandtabs(4))


def count_columns(text: str) -> int:
    """Return how many columns a terminal needs to show `text`."""
    if text.isascii():
        return len(text)
    from unicodedata import category, combining, east_asian_width

    columns = 0
    for character in text:
        if east_asian_width(character) in "WF":  # These are the wide and full-width characters.
            columns += 2
        elif not combining(character) and category(character) != "Cf":  # Joiners have no width.
            columns += 1
    return columns


def wrap(text: str, width: int) -> list[str]:
    """Break `text` into lines of at most `width` columns, at a space where one is near."""
    lines: list[str] = []
    for line in sanitize(text.rstrip()).split("\n"):
        rest = line.rstrip()
        while count_columns(rest) > width:
            cut = _count_fitting_characters(rest, width)
            last_space = rest.rfind(" ", width // 2, cut + 1)
            if last_space > 0:
                cut = last_space
            lines.append(rest[:cut].rstrip())
            rest = rest[cut:].lstrip()
        lines.append(rest)
    return lines


def clip(text: str, width: int) -> str:
    """Return `text` as one line of at most `width` columns, with an ellipsis if it was cut."""
    text = sanitize(text).replace("\n", " ")
    if count_columns(text) <= width:
        return text
    return text[: _count_fitting_characters(text, width - 1)] + "…"


def _count_fitting_characters(text: str, width: int) -> int:
    """Return how many characters of `text` fit into `width` columns, but at least one."""
    used_columns = 0
    for index, character in enumerate(text):
        used_columns += count_columns(character)
        if used_columns > width:
            return max(1, index)
    return len(text)
