"""Which rows of a program's output are finished, and which may still be redrawn."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.processes.stdio.screen import LONGEST_LINE, Screen

UP = b"\x1b[A"
ERASE = b"\x1b[2K"
HIDE_CURSOR = b"\x1b[?25l"
SHOW_CURSOR = b"\x1b[?25h"


def wait(screen: Screen, ticks: int = 2) -> bytes:
    return b"".join(screen.tick() for _ in range(ticks))


def play(*pieces: bytes) -> bytes:
    screen = Screen()
    return b"".join([*(screen.feed(piece) for piece in pieces), screen.end()])


def test_plain_text_is_finished_by_its_line_feed() -> None:
    screen = Screen()
    assert screen.feed(b"one ") == b""
    assert screen.feed(b"line\n\ntwo\nnext") == b"one line\n\ntwo\n"
    assert (screen.get_unfinished_text(), screen.list_bars()) == (b"next", [])
    assert screen.end() == b"next"


@given(st.lists(st.lists(st.sampled_from([b"a", b" ", b"\n", b"\xff", b"\r\n", b"\x1b[1m"]))))
def test_no_byte_of_plain_text_is_lost_however_it_is_cut(pieces: list[list[bytes]]) -> None:
    chunks = [b"".join(piece) for piece in pieces]
    assert play(*chunks) == b"".join(chunks)


@given(st.lists(st.sampled_from([b"a", b"\n", b"\r", b"\b", UP, ERASE, HIDE_CURSOR, b"\x1b", b""])))
def test_after_any_redrawing_the_next_line_arrives(pieces: list[bytes]) -> None:
    screen = Screen()
    for piece in pieces:
        if piece:
            screen.feed(piece)
        else:
            screen.tick()
    assert b"the end" in screen.feed(b"\nthe end\n") + screen.end()


BAR = b"".join(b"\r%d%%" % percent for percent in range(101))


@pytest.mark.parametrize(
    ("output", "lines"),
    [
        (BAR + b"\ndone\n", b"100%\ndone\n"),
        (BAR, b"100%\n"),
        (BAR + b"\r    \r", b""),
        (b"\r1%\r  \rnote\n\r2%\n", b"note\n2%\n"),
        (b"\r1%warning\n\r2%\n", b"1%warning\n2%\n"),
        (b"wait |\b/\b-\n", b"wait -\n"),
        (b"a\x1b[1Gb\x1b[K\n", b"a\rb\n"),
        (b"a sample\rwith a return\n", b"a sample\rwith a return\n"),
        (b"windows\r\nlines\r\n", b"windows\r\nlines\r\n"),
        (b"\x1b[1m\x1b[Kgcc\x1b[m\x1b[K\n", b"\x1b[1mgcc\x1b[m\n"),
        (b"\n\n\r1%" + UP + UP + b"\n\n\r2%" + UP + UP, b"2%\n"),
    ],
)
def test_of_a_bar_the_last_state_remains_and_of_text_everything(
    output: bytes, lines: bytes
) -> None:
    assert play(output) == lines
    assert play(*(bytes([byte]) for byte in output)) == lines


def test_text_with_many_carriage_returns_is_a_bar_only_if_it_takes_time() -> None:
    text = BAR[1:] + b"\n"
    assert play(text) == text
    assert play(*(bytes([byte]) for byte in text)) == text

    screen = Screen()
    finished = screen.feed(b"a\r" * 20) + wait(screen, 3) + screen.feed(text) + screen.end()
    assert finished == b"100%\n"


def test_nested_bars_stay_open_even_if_ticks_come_between_them() -> None:
    screen = Screen()
    finished = screen.feed(b"\repoch 0")
    for step in range(5):
        finished += screen.feed(b"\n") + wait(screen, 1 + step)
        finished += screen.feed(b"\rstep %d" % step + UP) + wait(screen)
    assert (finished, screen.list_bars()) == (b"", [b"epoch 0", b"step 4"])

    assert screen.feed(b"\n\r      " + UP + b"\repoch 1\n") == b""
    assert screen.finish_passed_rows() == b"epoch 1\n"


def test_a_closed_bar_is_finished_after_a_whole_tick() -> None:
    screen = Screen()
    assert screen.feed(b"\r100%\n") + screen.tick() == b""
    assert screen.tick() == b"100%\n"
    assert not screen.has_open_rows


def test_frames_of_rich_stay_open_and_lines_above_them_are_finished() -> None:
    erase_frame = b"\r" + ERASE + b"\x1b[1A" + ERASE
    screen = Screen()
    assert screen.feed(HIDE_CURSOR + b"a 1\nb 1") + wait(screen, 50) == b""
    assert screen.feed(erase_frame + b"note\na 2\nb 2") == b""
    assert screen.list_bars_of_frame() == [b"a 2", b"b 2"]
    assert screen.feed(erase_frame + b"a 3\nb 3") == b"note\n"
    assert screen.list_bars() == [b"a 3", b"b 3"]

    # Another writer's line would be erased with the frame.
    assert screen.feed(b" from C\n" + erase_frame + b"a 4\nb 4") == b"a 3\nb 3 from C\n"
    assert screen.feed(b"\n" + SHOW_CURSOR + b"done\n") + screen.end() == b"a 4\nb 4\ndone\n"


def test_a_program_that_returns_to_finished_lines_repeats_only_its_first_frame() -> None:
    screen = Screen()
    finished = screen.feed(b"upload 0\n")
    for step in range(1, 5):
        finished += wait(screen, 5) + screen.feed(b"\r" + UP + ERASE + b"upload %d\n" % step)
    assert finished + wait(screen, 25) == b"upload 0\nupload 4\n"


def test_a_cursor_that_stays_hidden_holds_no_line_back() -> None:
    screen = Screen()
    assert screen.feed(HIDE_CURSOR + b"a\n" * 1000) + wait(screen) == b"a\n" * 1000


def test_a_line_beyond_all_measure_is_handed_out_in_pieces() -> None:
    screen = Screen()
    assert screen.feed(b"x" * LONGEST_LINE) == b"x" * LONGEST_LINE
    assert screen.feed(b"y\n") == b"y\n"
