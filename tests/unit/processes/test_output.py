"""Lines, tails and what is shown: bytes in, bytes out."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.errors import ConfigError
from runtime.launcher.flags import StreamSelection, select_console_streams
from runtime.processes.disks import make_log_folder
from runtime.processes.lines import LONGEST_LINE, LineFormatter, OutputTail
from runtime.processes.output import OutputSettings


def lines() -> LineFormatter:
    return LineFormatter(lambda: b"[a 0] ")


def test_a_line_is_shown_once_it_is_complete() -> None:
    tested = lines()
    assert tested.feed(b"one ") == b""
    assert tested.feed(b"line\nnext") == b"[a 0] one line\n"
    assert tested.end() == b"[a 0] next\n"


def test_empty_lines_keep_their_place() -> None:
    assert lines().feed(b"a\n\nb\n") == b"[a 0] a\n[a 0] \n[a 0] b\n"


def test_at_the_end_of_complete_lines_nothing_is_added() -> None:
    tested = lines()
    tested.feed(b"a\n")
    assert tested.end() == b""


def test_a_windows_line_end_is_no_progress_bar() -> None:
    assert lines().feed(b"a\r\nb\r\n") == b"[a 0] a\n[a 0] b\n"


def test_of_a_finished_progress_bar_the_last_state_is_shown() -> None:
    assert lines().feed(b"\r 10%\r 50%\r100%\ndone\n") == b"[a 0] 100%\n[a 0] done\n"


@pytest.mark.parametrize("text", [b"\r 10%\r 20%", b" 10%\r 20%\r"], ids=["before", "after"])
def test_a_running_bar_is_shown_at_its_last_state_once(text: bytes) -> None:
    tested = lines()
    assert tested.feed(text) == b""
    assert tested.take_unfinished() == b"[a 0]  20%\n"
    assert tested.take_unfinished() == b""
    tested.feed(b"\r 30%")
    assert tested.take_unfinished() == b"[a 0]  30%\n"


def test_a_bar_that_never_ends_does_not_grow() -> None:
    tested = lines()
    for step in range(10_000):
        tested.feed(b"\r%06d of many" % step)
    assert len(tested._unfinished_line) < 100


def test_a_bar_without_newline_ends_with_its_last_state() -> None:
    tested = lines()
    tested.feed(b"\r1\r2")
    assert tested.end() == b"[a 0] 2\n"


def test_a_prompt_is_shown_when_it_has_not_grown_and_only_once() -> None:
    tested = lines()
    tested.feed(b"load")
    assert tested.take_unfinished() == b""
    tested.feed(b"ing")
    assert tested.take_unfinished() == b""
    assert tested.take_unfinished() == b"[a 0] loading\n"
    assert tested.take_unfinished() == b""
    assert tested.end() == b""


def test_a_prompt_that_goes_on_is_shown_whole() -> None:
    tested = lines()
    tested.feed(b"loading")
    tested.take_unfinished()
    tested.take_unfinished()
    assert tested.feed(b" done\n") == b"[a 0] loading done\n"


def test_a_line_beyond_all_measure_is_cut_with_a_mark() -> None:
    tested = lines()
    shown = tested.feed(b"x" * LONGEST_LINE)
    assert shown.endswith(b" [line continues]\n")
    assert shown.count(b"x") == LONGEST_LINE
    assert tested.feed(b"y\n") == b"[a 0] y\n"


@given(st.lists(st.binary().map(lambda data: data.replace(b"\r", b"")), max_size=20))
def test_no_byte_is_lost_however_the_stream_is_cut(pieces: list[bytes]) -> None:
    tested = lines()
    shown = b"".join([*(tested.feed(piece) for piece in pieces), tested.end()])
    whole = b"".join(pieces)
    expected = whole if whole.endswith(b"\n") or not whole else whole + b"\n"
    assert shown == b"".join(b"[a 0] " + line + b"\n" for line in expected.split(b"\n")[:-1])


def test_a_tail_leaves_out_the_c_stack_of_a_crash() -> None:
    tail = OutputTail()
    tail.feed(
        b'  File "t.py", line 4\n\nCurrent thread\'s C stack trace (most recent call first):\n'
    )
    tail.feed(b'  Binary file "/lib/libc.so.6", at +0x3c050 [0x7fce8607d050]\n' * 32)
    assert tail.list_lines(3) == ['  File "t.py", line 4']


def test_a_tail_keeps_the_last_lines_and_little_memory() -> None:
    tail = OutputTail()
    for number in range(100_000):
        tail.feed(b"line %d\n" % number)
    assert tail.list_lines(3) == ["line 99997", "line 99998", "line 99999"]
    assert tail._size < 200_000


def test_a_tail_shows_undecodable_bytes_as_escapes_and_a_bar_at_its_last_state() -> None:
    tail = OutputTail()
    tail.feed(b"caf\xe9\n 10%\r 20%\n\n")
    assert tail.list_lines() == ["caf\\xe9", " 20%"]


def test_a_tail_keeps_lines_that_end_with_a_carriage_return() -> None:
    tail = OutputTail()
    tail.feed(b"first\r\n 10%\r 20%\r\nlast\r\n")
    assert tail.list_lines() == ["first", " 20%", "last"]


BOTH: frozenset[str] = frozenset(("stdout", "stderr"))


@pytest.mark.parametrize(
    ("redirects", "tee", "only", "shown"),
    [
        (None, None, None, BOTH),
        (StreamSelection(3), None, None, frozenset()),
        (StreamSelection(1), None, None, frozenset(("stderr",))),
        (StreamSelection(3), StreamSelection(1), None, frozenset(("stdout",))),
        (StreamSelection(0, {0: 2}), None, None, frozenset(("stdout",))),
        (StreamSelection(0, {1: 3}), None, None, BOTH),
        (None, None, frozenset((1,)), frozenset()),
        (None, None, frozenset((0,)), BOTH),
    ],
)
def test_torchruns_options_narrow_the_console(
    redirects: StreamSelection | None,
    tee: StreamSelection | None,
    only: frozenset[int] | None,
    shown: frozenset[str],
) -> None:
    assert select_console_streams(0, redirects, tee, only) == shown


def test_settings_without_a_choice_show_everything() -> None:
    assert OutputSettings().shows(3, "stderr")
    assert not OutputSettings(console={0: frozenset()}).shows(0, "stderr")


@pytest.mark.may_block
async def test_latest_points_at_the_newest_folder(tmp_path: Path) -> None:
    await make_log_folder(str(tmp_path), "one")
    folder = await make_log_folder(str(tmp_path), "two")
    assert folder == str(tmp_path / "two")
    assert os.readlink(tmp_path / "latest") == "two"
    assert sorted(os.listdir(tmp_path)) == ["latest", "one", "two"]


async def test_a_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=r"file/job.*--log-dir"):
        await make_log_folder(str(tmp_path / "file"), "job")
