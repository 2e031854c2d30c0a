"""A log of any size is read and searched in bounded parts."""

from __future__ import annotations

import json
import random
import tracemalloc
from pathlib import Path

import pytest

from runtime.dashboard.logs import build_window
from runtime.status import log_windows
from runtime.status.log_windows import WINDOW_BYTES, LogWindow, read_error, read_window


def find(folder: Path, text: str, offset: int, *, backwards: bool = False) -> tuple | None:
    while True:
        result = log_windows.search(str(folder), "stdout.log", text, offset, backwards=backwards)
        if result.resume_at is None:
            return result.match
        offset = result.resume_at


@pytest.mark.parametrize("seed", range(3))
def test_the_windows_make_up_the_whole_log_and_split_no_character(
    tmp_path: Path, seed: int
) -> None:
    dice = random.Random(seed)
    text = "\n".join("a評😀"[dice.randrange(3)] * dice.choice([0, 50, 40_000]) for _ in range(20))
    (tmp_path / "stdout.log").write_text(text)

    forwards = [read_window(str(tmp_path), "stdout.log", None, 0)]
    while (end := forwards[-1].start + len(forwards[-1].data)) < forwards[-1].size:
        forwards.append(read_window(str(tmp_path), "stdout.log", None, end))
    backwards = log_windows.read_ends(str(tmp_path))
    while backwards[0].start:
        backwards.insert(0, read_window(str(tmp_path), "stdout.log", backwards[0].start, None))
    for windows in (forwards, backwards):
        assert "".join(window.data.decode() for window in windows) == text
        assert max(len(window.data) for window in windows) < WINDOW_BYTES + 4


def test_a_search_ignores_case_and_finds_a_text_across_two_blocks(tmp_path: Path) -> None:
    first = 256 * 1024 - 3
    needle = "Ошибка (CUDA)".encode()
    (tmp_path / "stdout.log").write_bytes(b"." * first + needle + b"\n" + needle)
    second = first + len(needle) + 1
    assert find(tmp_path, "оШИБКА (cuda", 0) == (first, second - 2)
    assert find(tmp_path, "ошибка", first + 1)[0] == second
    assert find(tmp_path, "ошибка", second, backwards=True)[0] == first
    assert find(tmp_path, "ошибка", first, backwards=True) is None
    assert find(tmp_path, "a.*", 0) is None


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("padding", [0, 256 * 1024 - 3])
def test_a_search_finds_only_what_the_page_shows(tmp_path: Path, padding: int, backwards: bool):
    data = b"." * padding + b"\x1b[31mERROR\x1b[0m: loss\t\x1b[1mnan\nat 10%\rat 20%\r\n"
    (tmp_path / "stdout.log").write_bytes(data)

    def find_bytes(text: str) -> bytes | None:
        match = find(tmp_path, text, len(data) if backwards else 0, backwards=backwards)
        return match and data[slice(*match)]

    assert find_bytes("error: loss") == b"ERROR\x1b[0m: loss"
    for text in ("loss nan", "loss    nan", "loss\tnan"):
        assert find_bytes(text) == b"loss\t\x1b[1mnan"
    assert find_bytes(" 20%") == b" 20%"
    assert [find_bytes(text) for text in ("31m", "1m", "10%", "lossnan")] == [None] * 4


@pytest.mark.parametrize("reset", [b"\x1b(B\x1b[m", b"\x1b[m\x0f"], ids=["xterm", "tmux"])
def test_the_codes_of_tput_are_neither_shown_nor_searched(tmp_path: Path, reset: bytes) -> None:
    data = b"\x1b7\x1b[31mERROR" + reset + b": disk full\n"
    (tmp_path / "stdout.log").write_bytes(data)
    match = find(tmp_path, "ERROR: disk full", 0)
    window = build_window(LogWindow("stdout.log", 0, data, len(data)), match)
    assert window["parts"] == ["", "ERROR: disk full", "\n"]


def test_a_large_log_takes_no_more_memory_than_a_small_one(tmp_path: Path) -> None:
    size = 200 * 2**20
    with open(tmp_path / "stdout.log", "wb") as file:
        file.seek(size)
        file.write(b"needle\n")
    tracemalloc.start()
    try:
        assert find(tmp_path, "needle", 0) == (size, size + 6)
        assert read_window(str(tmp_path), "stdout.log", 0, size).data.endswith(b"needle\n")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2**20


def test_a_link_in_place_of_a_log_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("not a log")
    (tmp_path / "stdout.log").symlink_to("other")
    with pytest.raises(OSError, match="symbolic link"):
        log_windows.read_ends(str(tmp_path))


def test_an_error_is_the_whole_traceback_or_else_the_last_lines(tmp_path: Path) -> None:
    dump = "Fatal Python error: Segmentation fault\n" + "  a frame\n" * 100
    (tmp_path / "stderr.log").write_text("a line\n" * 100 + dump)
    (tmp_path / "error.json").write_text('{"message": ')
    assert read_error(str(tmp_path)).text == "a line\n" * 20 + dump

    # A Python below a shell script leaves no error file.
    printed = "Traceback (most recent call last):\n" + "  a frame\n" * 100 + "KeyError: 'x'\n"
    (tmp_path / "stderr.log").write_text("a line\n" * 100 + printed)
    assert read_error(str(tmp_path)).text == "a line\n" * 20 + printed

    traceback = "x" * 100_000
    message = {"message": "x", "extraInfo": {"py_callstack": traceback}}
    (tmp_path / "error.json").write_text(json.dumps({"message": message}))
    assert read_error(str(tmp_path)).text == traceback


def test_the_page_gets_text_of_any_script_but_no_control_character() -> None:
    data = "\x1b[31mA\u3000B\xa0C\u200cD\x1b[0m \x07\u202e\r\n10%\r20%\n".encode() + b"\xff"
    [text] = build_window(LogWindow("stdout.log", 0, data, len(data)))["parts"]
    assert text == "A\u3000B\xa0C\u200cD \ufffd\ufffd\n20%\n\\xff"
