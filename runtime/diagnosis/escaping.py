"""Make the user's text, such as a phase's name or a line of code, safe to print."""

from __future__ import annotations


def escape_for_terminal(text: str) -> str:
    r"""Return `text` as one line in which each unprintable character is spelled out, as "\x1b".

    That covers control characters, line breaks, marks that change the direction of the text, and
    lone surrogates. Escaping a text twice changes nothing more. For a program's output, whose
    colours should vanish and not be spelled out, there is `base.text.columns.sanitize`.
    """
    if text.isprintable():
        return text
    return "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    if character.isprintable():
        return character
    return character.encode("unicode_escape").decode("ascii")
