"""The user's text cannot steer a terminal."""

import sys
import unicodedata

from runtime.diagnosis.escaping import escape_for_terminal


def test_unprintable_characters_are_spelled_out() -> None:
    assert escape_for_terminal("a\x1b[2J\n\x9b\u202e\udcff") == r"a\x1b[2J\n\x9b\u202e\udcff"


def test_printable_text_stays() -> None:
    assert escape_for_terminal(r"größe = '評価\n'") == r"größe = '評価\n'"


def test_the_spaces_and_joiners_of_other_scripts_stay() -> None:
    text = "A\u3000B\xa0C\u200cD\U0001f469\u200d\U0001f52c"
    assert escape_for_terminal(text) == text


def test_no_control_character_gets_through() -> None:
    characters = "".join(map(chr, [*range(0x3000), *range(0x3000, sys.maxunicode, 97)]))
    escaped = escape_for_terminal(characters)
    assert not {"Cc", "Cs", "Zl", "Zp"} & set(map(unicodedata.category, escaped))
    assert not {"LRO", "RLO", "RLE", "RLI"} & set(map(unicodedata.bidirectional, escaped))
    assert escape_for_terminal(escaped) == escaped
