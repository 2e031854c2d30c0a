"""Lines, tails and what is shown: bytes in, bytes out."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from runtime.errors import ConfigError
from runtime.launcher.command_line.flags import StreamSelection, select_console_streams
from runtime.processes.disks import make_log_folder
from runtime.processes.stdio.lines import LineFormatter, OpenRowSampler, OutputTail
from runtime.processes.stdio.records import OutputSettings
from runtime.processes.stdio.screen import Screen


def make_formatter(*, for_terminal: bool = False) -> LineFormatter:
    return LineFormatter(lambda: b"[a 0] ", for_terminal=for_terminal)


@pytest.mark.parametrize(
    ("lines", "shown"),
    [
        (b"a\n\nb\n", b"[a 0] a\n[a 0] \n[a 0] b\n"),
        (b"a\r\nb\r\n", b"[a 0] a\n[a 0] b\n"),
        (b"10%\r20%\n", b"[a 0] 20%\n"),
        (b"very long", b"[a 0] very long [line continues]\n"),
        (b"\x1b[31mred\n", b"[a 0] \x1b[31mred\n"),
    ],
)
def test_each_line_gets_the_prefix(lines: bytes, shown: bytes) -> None:
    assert make_formatter().format_lines(lines) == shown


def test_the_last_line_gets_a_line_feed() -> None:
    assert make_formatter().format_lines(b"last", is_last=True) == b"[a 0] last\n"


def test_on_a_terminal_a_colour_goes_on_in_the_next_line_of_its_stream_only() -> None:
    formatter = make_formatter(for_terminal=True)
    assert formatter.format_lines(b"\x1b[31ma\n") == b"[a 0] \x1b[31ma\x1b[0m\n"
    assert formatter.format_lines(b"b\x1b[0m\nc\n") == b"[a 0] \x1b[31mb\x1b[0m\n[a 0] c\n"


def test_on_a_terminal_no_worker_clears_the_screen() -> None:
    formatter = make_formatter(for_terminal=True)
    assert formatter.format_lines(b"\x1b[H\x1b[2J\x1b[?1049ha\n") == b"[a 0] a\n"


def test_a_running_bar_is_sampled_after_a_second_and_then_twice_a_minute() -> None:
    screen = Screen()
    sampler = OpenRowSampler(screen)
    samples = []
    for second in range(70):
        screen.feed(b"\r%d s" % second)
        samples.append(sampler.take_bars(second))
    assert b"".join(samples) == b"1 s\n31 s\n61 s\n"


def test_a_prompt_is_sampled_when_it_has_stopped_growing_and_only_once() -> None:
    screen = Screen()
    sampler = OpenRowSampler(screen)
    screen.feed(b"load")
    assert sampler.take_text(0) == b""
    screen.feed(b"ing")
    assert [sampler.take_text(now) for now in (1, 2, 3)] == [b"", b"loading", b""]


def test_a_tail_keeps_the_innermost_frames_of_the_thread_that_crashed() -> None:
    start = ["double free or corruption", "Fatal Python error: Aborted"]
    other_thread = ["", "Thread 0x01 (most recent call first):", '  File "w.py", line 1 in wait']
    crashed_thread = ["Current thread 0x02 (most recent call first):"]
    crashed_thread += [f'  File "t.py", line {number} in step' for number in range(80)]
    c_stack = ["", "Current thread's C stack trace (most recent call first):"]
    c_stack += ['  Binary file "/lib/libc.so.6", at +0x3c050 [0x7fce8607d050]'] * 32
    modules = ["", "Extension modules: torch._C (total: 1)"]
    later = ["a child says:", "  goodbye"]
    dump = start + other_thread * 30 + crashed_thread + other_thread + c_stack + modules

    tail = OutputTail()
    tail.feed("\r\n".join(dump + later).encode())
    mark = ["  ... (the log has the other frames)"]
    assert tail.list_lines() == start + crashed_thread[:13] + mark + later


def test_a_tail_keeps_the_message_and_the_users_line_of_an_abort_in_a_native_thread() -> None:
    message = ["  what():  CUDA error: an illegal memory access was encountered"]
    native = [f"frame #{number}: c10::Error::Error()" for number in range(40)]
    start = ["Fatal Python error: Aborted", "Thread 0x01 (most recent call first):"]
    library = ['  File "/v/site-packages/torch/nn/module.py", line 1 in _call_impl'] * 30
    own = ['  File "/p/train.py", line 9 in step', '  File "/p/train.py", line 20 in <module>']

    tail = OutputTail()
    tail.feed("\n".join(message + native + start + library + own).encode())
    mark = ["  ... (the log has the other frames)"]
    assert tail.list_lines() == message + start + library[:12] + mark + own[:1]


def test_a_tail_keeps_the_stacks_that_a_program_prints_without_a_crash() -> None:
    dump = ["Timeout (0:00:05)!", "Thread 0x01 (most recent call first):", '  File "w.py", line 1']
    tail = OutputTail()
    tail.feed("\n".join(dump).encode())
    assert tail.list_lines() == dump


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
