"""The user's text cannot steer a terminal."""

import sys

from runtime.diagnosis.escaping import escape_for_terminal


def test_unprintable_characters_are_spelled_out() -> None:
    assert escape_for_terminal("a\x1b[2J\n\x9b\u202e\udcff") == r"a\x1b[2J\n\x9b\u202e\udcff"


def test_printable_text_stays() -> None:
    assert escape_for_terminal(r"größe = '評価\n'") == r"größe = '評価\n'"


def test_no_unprintable_character_gets_through() -> None:
    characters = "".join(map(chr, [*range(0x3000), *range(0x3000, sys.maxunicode, 97)]))
    escaped = escape_for_terminal(characters)
    assert escaped.isprintable()
    assert escape_for_terminal(escaped) == escaped
