"""The stacks of this very process."""

import asyncio
import linecache
import os
import runpy
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from runtime.base import thread_errors, waits
from runtime.base.concurrency.threads import ThreadRunner
from runtime.calls.loops.prompt_loop import PromptLoop
from runtime.diagnosis import stack_clues
from runtime.diagnosis.worker_state import ThreadStack
from runtime.worker.watcher.source_lines import SourceLines
from runtime.worker.watcher.stacks import StackReader
from tests.support.watchers import wait_for


@pytest.fixture(autouse=True)
def forget_the_failed_calls_of_other_tests(monkeypatch) -> None:
    monkeypatch.setattr(thread_errors, "_failed_calls", {})


def read_stacks(*working_threads: int) -> tuple[ThreadStack, ...]:
    return StackReader("", SourceLines(started_at=float("inf"))).read_stacks(working_threads)


def list_names(*working_threads: int) -> list[str]:
    return [stack.name for stack in read_stacks(*working_threads)]


def test_a_sleeping_loop_of_the_package_counts_as_idle() -> None:
    loop = PromptLoop()
    thread = threading.Thread(target=loop.run_forever, name="loop")
    thread.start()

    def read_frames() -> stack_clues.Frames:
        [stack] = [stack for stack in read_stacks(thread.ident or 0) if stack.name == "loop"]
        return stack.frames

    try:
        wait_for(read_frames, lambda frames: frames[0].function == "_sleep_until_event")
        assert stack_clues.is_in_idle_event_loop(read_frames())
        assert "loop" not in list_names()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_only_the_innermost_frame_of_a_framework_has_its_text(tmp_path: Path) -> None:
    library = tmp_path / "site-packages" / "stages.py"
    library.parent.mkdir()
    library.write_text("def exchange(lock):\n lock.acquire()\ndef step(lock):\n exchange(lock)\n")
    lock = threading.Lock()
    thread = threading.Thread(target=runpy.run_path(str(library))["step"], args=[lock])

    def read_codes() -> list[str]:
        [stack] = [each for each in read_stacks(thread.ident or 0) if each.name == thread.name]
        return [frame.code for frame in stack.frames if not frame.is_user]

    with lock:
        thread.start()
        wait_for(read_codes, lambda codes: codes[:2] == ["lock.acquire()", ""])
    thread.join()


def test_a_thread_of_the_package_is_shown_only_while_it_works() -> None:
    runner = ThreadRunner("pool")
    release = threading.Event()
    runner.submit(lambda: release.wait(60))
    wait_for(list_names, lambda names: "pool-0" in names)
    release.set()
    wait_for(list_names, lambda names: "pool-0" not in names)
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "pool-0"]
    assert "pool-0" in list_names(thread.ident or 0)
    runner.stop()
    thread.join()


async def test_tasks_show_what_they_await_and_equal_ones_are_folded() -> None:
    async def fetch() -> None:
        await asyncio.Event().wait()

    async def roll_out() -> None:
        await fetch()

    tasks = [asyncio.create_task(roll_out(), name=f"rollout-{number}") for number in range(3)]
    await asyncio.sleep(0)
    stacks = await asyncio.to_thread(read_stacks)
    (stack,) = [stack for stack in stacks if stack.name.startswith("rollout")]
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)

    assert (stack.name, stack.is_task) == ("rollout-0 and 2 more", True)
    assert [frame.function for frame in stack.frames] == ["wait", "fetch", "roll_out"]
    assert [frame.is_user for frame in stack.frames] == [False, True, True]


def test_a_deep_stack_keeps_both_its_ends() -> None:
    def descend(depth: int, then: Callable[[], Any]) -> Any:
        return descend(depth - 1, then) if depth else then()

    main, *_ = descend(400, read_stacks)
    functions = [frame.function for frame in main.frames]
    assert len(functions) == 200
    assert "read_stacks" in functions
    assert "test_a_deep_stack_keeps_both_its_ends" in functions


def test_a_line_is_left_out_if_its_file_was_edited_or_its_disk_hangs(tmp_path: Path) -> None:
    kept, edited, hanging = (str(tmp_path / name) for name in ("kept.py", "edited.py", "fifo.py"))
    Path(kept).write_text("  first()\n")
    Path(edited).write_text("second()\n")
    os.mkfifo(hanging)
    for path, changed_at in ((kept, 1), (edited, 3), (hanging, 1)):
        os.utime(path, (changed_at, changed_at))

    lines = SourceLines(started_at=2)
    lines.load([edited, kept, hanging])
    wait_for(lambda: lines.get_line(kept, 1), lambda line: line == "first()")
    assert [lines.get_line(path, 1) for path in (edited, hanging)] == ["", ""]
    Path(hanging).write_text("")


def test_a_cell_of_a_notebook_has_its_lines() -> None:
    cell = "/tmp/ipykernel_1/2.py"
    linecache.cache[cell] = (0, None, ["\n", "train()\n"], cell)
    try:
        assert SourceLines(started_at=0).get_line(cell, 2) == "train()"
    finally:
        del linecache.cache[cell]


def test_a_stack_names_the_exception_that_its_thread_is_handling() -> None:
    try:
        raise MemoryError("no room\nfor the batch", object())
    except MemoryError as error:
        place = f"test_stacks.py:{traceback.extract_tb(error.__traceback__)[0].lineno}"
        assert read_stacks()[0].error == f"is handling MemoryError: no room, raised at {place}"
    assert read_stacks()[0].error == ""


def test_the_main_stack_names_the_exception_of_a_dead_thread(monkeypatch) -> None:
    printed: list[object] = []
    monkeypatch.setattr(threading, "excepthook", printed.append)
    monkeypatch.setattr(thread_errors, "_thread_deaths", {})
    thread_errors.record_thread_deaths()
    thread = threading.Thread(target=lambda: {}["label"], name="prefetch")
    thread.start()
    thread.join()
    assert read_stacks()[0].error.startswith("has lost its thread prefetch to KeyError: label, ")
    assert len(printed) == 1
    assert thread_errors.announce_thread_death() == read_stacks()[0].error


def test_threads_that_die_together_are_announced_in_turn(monkeypatch) -> None:
    deaths = {
        "train.py:1": thread_errors.ThreadError("the cause", []),
        "train.py:2": thread_errors.ThreadError("its consequence", []),
    }
    monkeypatch.setattr(thread_errors, "_thread_deaths", deaths)
    monkeypatch.setattr(thread_errors, "_announced_at", {})
    assert thread_errors.announce_thread_death() == "the cause, raised at train.py:1"
    monkeypatch.setattr(thread_errors, "_ANNOUNCEMENT_S", 0)
    assert thread_errors.announce_thread_death() == "its consequence, raised at train.py:2"


@pytest.mark.may_block
async def test_the_main_stack_names_the_exception_of_a_task_until_it_is_read() -> None:
    async def refill() -> None:
        raise KeyError("prompt")

    task = asyncio.create_task(refill(), name="refill")
    await asyncio.sleep(0)
    is_named = read_stacks()[0].error.startswith("has lost its task refill to KeyError: prompt, ")
    assert is_named == (sys.version_info < (3, 14))  # Later versions forget finished tasks.
    task.exception()
    assert read_stacks()[0].error == ""


def test_the_main_stack_names_the_error_of_a_call_until_the_next_is_served(monkeypatch) -> None:
    with pytest.raises(KeyError) as raised:
        {}["dtype"]
    thread_errors.record_failed_call("update", raised.value, waits.progress.calls_served)
    expected = "has failed in its last call, update(), with KeyError: dtype, raised at test_stacks"
    assert read_stacks()[0].error.startswith(expected)

    monkeypatch.setattr(waits.progress, "calls_served", waits.progress.calls_served + 1)
    assert read_stacks()[0].error == ""
