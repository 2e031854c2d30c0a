"""Make the user's text, such as a phase's name or a line of code, safe to print."""

from __future__ import annotations

import re

from runtime.base.text.columns import UNSAFE_CHARACTER_PATTERN


def escape_for_terminal(text: str) -> str:
    r"""Return `text` as one line in which each unsafe character is spelled out, as "\x1b".

    That covers control characters, line breaks, marks that change the direction of the text, and
    lone surrogates. Escaping a text twice changes nothing more. For a program's output, whose
    colours should vanish and not be spelled out, there is `base.text.columns.sanitize`.
    """
    if text.isprintable():
        return text
    return re.sub(UNSAFE_CHARACTER_PATTERN, _escape_character, text)


def _escape_character(character: re.Match[str]) -> str:
    return character[0].encode("unicode_escape").decode("ascii")
