"""The pool of shared memory at a fork and at the exit of the interpreter."""

from __future__ import annotations

import gc
import os
import subprocess
import sys

from runtime.transport.shared_memory import SharedMemoryPool, find_segment_use
from tests.unit.transport.memory_pool import MIB, handed_over, pool

__all__ = ["pool"]  # a fixture


def test_what_is_held_at_a_fork_may_not_be_used_again(pool: SharedMemoryPool) -> None:
    told: list[bool] = []
    view = handed_over(pool.stage([b"x" * MIB])[0], told.append)

    def child() -> None:
        nonlocal view
        assert find_segment_use(pool.stage([b"y" * MIB])[0]) is None, "the memory is the parent's"
        assert view[0] == ord("x")
        del view
        gc.collect()
        assert told == []

    pid = os.fork()
    if not pid:
        try:
            child()
        except BaseException as error:  # nothing of a child may come back into the test
            os.write(2, f"{error!r}\n".encode())
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert view[0] == ord("x")
    del view
    assert told == [False]


def test_an_interpreter_that_ends_with_views_says_nothing() -> None:
    program = """if True:
        import os
        from runtime.transport import shared_memory
        from runtime.transport.arena import ArenaTable
        from runtime.transport.shared_memory import SharedMemoryPool, map_received, find_segment_use

        spec = ArenaTable(1 << 24, 1).make_spec(0)
        staged = SharedMemoryPool.from_spec(spec).stage([bytes(1 << 20)])
        view = map_received(os.dup(find_segment_use(staged[0]).segment.fd), print)
        cycle = [view, staged]
        cycle.append(cycle)

        # Python clears the newest modules first, so this view outlives the globals of ours.
        late_view = map_received(os.dup(find_segment_use(staged[0]).segment.fd), print)
        os.kept = (shared_memory, late_view)
    """
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program], capture_output=True, timeout=30, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")
