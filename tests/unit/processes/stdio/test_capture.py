"""The capture of a process that has ended keeps its last lines, and nothing else."""

import asyncio
import gc
import os
import weakref

from runtime.processes.stdio.output import Outputs, OutputSource
from runtime.processes.stdio.records import OutputSettings


async def test_an_ended_capture_is_freed_without_the_garbage_collector():
    settings = OutputSettings(console={-1: frozenset()})
    async with Outputs(settings, sink=None) as outputs:
        capture = outputs.capture(OutputSource("w", 0, 0, "h", 0))
        stdout, stderr = capture.open()
        copiers = weakref.WeakSet(capture._copiers.values())
        capture.run(outputs)
        gc.disable()
        try:
            os.set_blocking(stderr, False)
            os.write(stderr, b"last words\n")
            os.close(stdout)
            os.close(stderr)
            assert await capture.wait(60)
            assert len(copiers) == 0
        finally:
            gc.enable()
        assert capture.list_last_lines() == ["last words"]


class FullConsole:
    """A console that never has room."""

    def __init__(self):
        self.has_room = asyncio.Event()
        self.lines = asyncio.Queue()

    def send_output(self, stream, lines, prefix_size):
        self.lines.put_nowait(lines)


async def test_the_last_lines_of_an_ended_worker_do_not_wait_for_the_console():
    console = FullConsole()
    async with Outputs(OutputSettings(), console) as outputs:
        capture = outputs.capture(OutputSource("w", 0, 0, "h", 0))
        stdout, stderr = capture.open()
        capture.run(outputs)
        os.write(stderr, b"first\n")
        assert await console.lines.get() == b"[w 0] first\n"
        os.write(stderr, b"last\n")
        os.close(stdout)
        os.close(stderr)
        await asyncio.sleep(0.05)
        assert console.lines.empty()

        assert await capture.wait(60)
        assert capture.list_last_lines() == ["first", "last"]
        assert console.lines.get_nowait() == b"[w 0] last\n"
