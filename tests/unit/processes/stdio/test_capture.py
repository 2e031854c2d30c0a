"""The capture of a process that has ended keeps its last lines, and nothing else."""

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
