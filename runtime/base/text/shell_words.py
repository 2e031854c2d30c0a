"""Quote words for commands that are shown to the user, who pastes them into a shell."""

from __future__ import annotations

import os
import re
import shlex

from runtime.base.text.columns import UNSAFE_CHARACTER_PATTERN


def quote_word(word: str) -> str:
    """Quote a word for a shell, so that it also survives being printed and copied."""
    if not re.search(UNSAFE_CHARACTER_PATTERN, word):
        return shlex.quote(word)
    escaped = re.sub(rf"['\\]|{UNSAFE_CHARACTER_PATTERN}", _escape_bytes, word)
    return f"$'{escaped}'"


def _escape_bytes(character: re.Match[str]) -> str:
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(character[0]))
