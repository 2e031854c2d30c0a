"""Equal tracebacks of several workers are shown once, and other lines are not lost."""

import asyncio
import traceback

import pytest

from runtime.control.failures import Death
from runtime.launcher.display.tracebacks import TracebackFolder
from runtime.launcher.session import LaunchEvent
from runtime.status.report import Outcome, format_failure_box

pytestmark = pytest.mark.looptime(noop_cycles=0)


class PlayedConsole:
    """Plays the output of ranks, and keeps the lines that a terminal would get."""

    def __init__(self):
        self.lines = []
        self.folder = TracebackFolder(self._show)

    def _show(self, event):
        self.lines += (event.data.decode() or event.text).splitlines()

    def print(self, rank, text, stream="stderr"):
        prefix = f"[w {rank}] "
        data = "".join(f"{prefix}{line}\n" for line in text.splitlines()).encode()
        self.folder.put(LaunchEvent(stream, name=f"w-{rank}", data=data, prefix_size=len(prefix)))

    def print_interleaved(self, texts):
        """Let all ranks print their first line, then their second, and so on."""
        for row in zip(*(text.splitlines() for text in texts), strict=True):
            for rank, line in enumerate(row):
                self.print(rank, line + "\n")

    def count(self, words):
        return sum(words in line for line in self.lines)


def make_traceback(message="ValueError: boom", depth=2):
    frames = [f'  File "t.py", line {line}, in f\n    f()\n' for line in range(depth)]
    return f"Traceback (most recent call last):\n{''.join(frames)}{message}\n"


def add_rank_marks(rank, text):
    return "".join(f"[rank{rank}]: {line}\n" if line else "\n" for line in text.splitlines())


def format_error(code):
    try:
        exec(code)
    except Exception as error:
        return "".join(traceback.format_exception(error))
    raise AssertionError(code)


SAMPLES = {
    "plain": make_traceback(),
    "chained": format_error("try: {}[1]\nexcept KeyError: 1 / 0"),
    "group": format_error("raise ExceptionGroup('both', [KeyError(1), OSError(2)])"),
    "syntax": '  File "t.py", line 1\n    x = (\n        ^\nSyntaxError: never closed\n',
    "coloured": make_traceback("\x1b[1;35mValueError\x1b[0m: boom"),
}


@pytest.mark.parametrize("text", SAMPLES.values(), ids=SAMPLES)
async def test_four_ranks_show_one_traceback_in_one_piece(text):
    console = PlayedConsole()
    console.print_interleaved([text] * 4)
    await asyncio.sleep(3)
    *shown, notice = console.lines
    first_rank = int(shown[0][3])
    assert shown == [f"[w {first_rank}] {line}" for line in text.splitlines()]
    assert f"]: the same traceback as w-{first_rank}; the logs have each in full" in notice


@pytest.mark.parametrize("has_rank_marks", [False, True])
@pytest.mark.parametrize(
    "message",
    [
        "ValueError: boom",
        "OutOfMemoryError: GPU {rank} is full",
        "KeyError: '{word}'",
        "RuntimeError: CUDA error\nIt may be reported late.\n\nSet CUDA_LAUNCH_BLOCKING=1.",
    ],
)
async def test_one_bug_in_384_ranks_takes_fewer_than_200_lines(message, has_rank_marks):
    console = PlayedConsole()
    deaths = []
    for rank in range(384):
        word = chr(97 + rank // 26) + chr(97 + rank % 26)
        text = make_traceback(message.format(rank=rank, word=word), depth=20)
        error = {"type": "Error", "message": message, "traceback": text}
        deaths.append(Death(f"w-{rank}", "w", rank, code=1, error=error))
        console.print(rank, add_rank_marks(rank, text) if has_rank_marks else text)
        console.print(rank, f"[rank{rank}]:[W12:00:{rank}] the group was not destroyed")
        await asyncio.sleep(0.05)
    console.folder.flush()
    box = format_failure_box(Outcome(1, "failed", failures=tuple(deaths)))
    assert console.count("Traceback") == 1
    assert len(console.lines) + box.count("\n") < 200


async def test_what_differs_or_follows_is_shown_for_each_rank():
    console = PlayedConsole()
    for rank in range(4):
        console.print(rank, "before\n" + make_traceback(f"KeyError: {rank}") + "after\n")
    console.print(4, make_traceback(depth=3))
    console.print(5, make_traceback("OSError: another class"))
    console.folder.flush()
    assert console.count("Traceback") == 3
    for rank in range(4):
        for text in ("before", f"KeyError: {rank}", "after"):
            assert f"[w {rank}] {text}" in console.lines
    assert console.lines[-1].startswith("w-[1-3]: the same traceback as w-0")


async def test_only_the_worker_with_the_traceback_waits_and_its_order_is_kept():
    console = PlayedConsole()
    console.print(0, make_traceback())
    console.print(1, "warning")
    assert console.lines == ["[w 1] warning"]
    console.print(0, "next step", "stdout")
    assert console.lines[-2:] == ["[w 0] ValueError: boom", "[w 0] next step"]


async def test_a_slow_traceback_is_waited_for_but_not_for_long():
    console = PlayedConsole()
    heading, _, rest = make_traceback().partition("\n")
    console.print(0, heading)
    console.print(1, heading)
    await asyncio.sleep(1)
    assert console.lines == []
    console.print(0, rest)
    await asyncio.sleep(1)
    assert console.lines[-2:] == ["[w 0] ValueError: boom", f"[w 1] {heading}"]


async def test_a_flood_behind_a_traceback_is_not_held_back():
    console = PlayedConsole()
    console.print(0, make_traceback() + "more\n" * 5000)
    assert console.count("more") == 5000


async def test_a_traceback_is_shown_again_when_it_is_news():
    console = PlayedConsole()
    for _ in range(2):  # The same worker fails twice.
        console.print(0, make_traceback())
        await asyncio.sleep(1)
    console.folder.put(LaunchEvent("restarting"))
    console.print(1, make_traceback())
    await asyncio.sleep(100)
    console.print(2, make_traceback())
    console.folder.flush()
    assert (console.count("Traceback"), console.count("the same")) == (4, 0)


async def test_a_service_that_keeps_crashing_shows_only_what_is_new():
    dump = (
        "Fatal Python error: Segmentation fault\n\n"
        'Current thread 0x7f (most recent call first):\n  File "t.py", line 3 in f\n\n'
        "Extension modules: zmq (total: 1)\n"
    )
    console = PlayedConsole()
    for attempt in range(50):
        console.folder.put(LaunchEvent("restarting", name="w", is_repeat=True))
        console.print(0, f"attempt {attempt}\n{dump}")
        console.print(1, make_traceback())
        await asyncio.sleep(1)
    assert console.count("attempt") == 50
    assert len(console.lines) == 50 + len(make_traceback().splitlines())


WARNINGS = {
    "python": "/lib/a.py:12: UserWarning: rank {rank} is slow\n  warnings.warn(text)\n",
    "ours": "12:03:44.{rank} warning runtime.worker.node: node w-{rank} is slow\n",
    "torch": "[rank{rank}]:[W1229 12:03:44.{rank} Group.cpp:7] rank {rank} is slow\n",
}


@pytest.mark.parametrize("text", WARNINGS.values(), ids=WARNINGS)
async def test_a_warning_of_384_ranks_is_shown_for_eight(text):
    console = PlayedConsole()
    for rank in range(384):
        console.print(rank, text.format(rank=rank) + "learning goes on\n")
    await asyncio.sleep(3)
    assert (console.count("is slow"), console.count("learning goes on")) == (8, 384)
    assert len(console.lines) == 8 * text.count("\n") + 384 + 1
    assert console.lines[-1].startswith("w-[8-383]: the same warnings as above")


async def test_a_warning_that_is_new_or_repeated_by_the_same_worker_is_shown():
    console = PlayedConsole()
    for step in range(20):
        for rank in range(20):
            console.print(rank, f"WARNING: a spike at step {step}\n")
    console.print(19, "WARNING: the disk is full\n")
    assert (console.count("[w 0]"), console.count("[w 19]")) == (20, 1)
    await asyncio.sleep(61)
    console.print(19, "WARNING: a spike at step 99\n")
    assert console.count("[w 19]") == 2


@pytest.mark.parametrize("host_count", [1, 100])
async def test_agents_show_eight_messages_that_are_alike(host_count):
    console = PlayedConsole()
    for rank in range(100):
        host = f"h{rank % host_count}"
        console.folder.put(LaunchEvent("message", f"{host}: w-{rank} is killed", host))
    await asyncio.sleep(3)
    assert (console.count("is killed"), len(console.lines)) == (8, 9)
