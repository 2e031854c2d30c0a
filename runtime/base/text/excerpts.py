"""Cut the user's text, such as an error's message, before it travels to another process.

Its size is up to the user: a message may hold a whole batch. The master would search, copy and
replicate all of that on its event loop. The worker's own log files have the whole text.
"""

from __future__ import annotations

from typing import Any

MAX_TEXT_LENGTH = 32 * 1024
"""The most characters that are kept of a text. The middle of a longer one is left out."""
_MAX_NOTE_LENGTH = 64
"""The room for the note that replaces the middle. With it, no excerpt is cut a second time."""


def shorten_text(text: str) -> str:
    """Leave out the middle of a text that is too long."""
    if len(text) <= MAX_TEXT_LENGTH + _MAX_NOTE_LENGTH:
        return text
    half = MAX_TEXT_LENGTH // 2
    return f"{text[:half]}\n… {len(text) - 2 * half} characters left out …\n{text[-half:]}"


def shorten_texts(data: Any) -> Any:
    """Return a copy of plain data in which `shorten_text` has cut the texts, at any depth."""
    match data:
        case str():
            return shorten_text(data)
        case dict():
            return {key: shorten_texts(value) for key, value in data.items()}
        case list() | tuple():
            return [shorten_texts(item) for item in data]
        case _:
            return data
