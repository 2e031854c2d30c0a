"""Shared memory between workers of a job: there where it is wanted, and gone with those who die."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from runtime.processes.tunables import make_tunables
from tests.support.job import Job

Write = Callable[[str, str], Path]
Launch = Callable[..., Job]


def test_workers_share_memory_within_the_bound_and_get_large_pages(
    launch: Launch, write: Write
) -> None:
    script = write(
        "look.py",
        """
        import os
        from runtime.calls import context
        from runtime.transport.shared_memory import SharedMemoryPool, find_segment_use

        pool = SharedMemoryPool.from_spec(context.get_unclaimed_spec().arena)
        print(
            "shared",
            pool
            and [find_segment_use(pool.stage([bytes(n << 20)])[0]) is not None for n in (1, 65)],
        )
        print("tunables", os.environ.get("GLIBC_TUNABLES"))
        """,
    )
    # A host whose huge pages are too large gets no setting.
    tunables = "glibc.malloc.hugetlb=1" if make_tunables({}) else None
    for options, expected in (
        (["--arena", "64MiB"], "shared [True, False]"),
        (["--arena", "0"], "shared None"),
        (["--transport", "zmq"], "shared None"),
        (["--arena", "64MiB", "--start-method", "spawn"], "shared [True, False]"),
    ):
        job = launch("--nproc-per-node", "2", "--no-tag-output", *options, str(script))
        assert job.wait() == 0
        lines = job.out.splitlines()
        assert [line for line in lines if "shared" in line] == [expected] * 2
        assert lines.count(f"tunables {tunables}") == 2


_KILLED = """
import os, signal, threading, time
import numpy, runtime
from runtime.errors import PeerLostError
from runtime.calls import context
from runtime.transport import shared_memory

shared_memory._FREE_IDLE_SEGMENT_AFTER_S = 0.5
me, size = runtime.current_worker().actor_info, 300_000

@runtime.rpc(export=True)
def double(array):
    kept.append(array)
    del kept[:-3]
    return array * 2

kept, group, lost, number = [], runtime.RoleGroup("default"), 0, 0
if me.rank and me.restart_count < 8:
    threading.Timer(0.2 + 0.1 * me.rank, os.kill, (os.getpid(), signal.SIGKILL)).start()
runtime.barrier("go")
until = time.monotonic() + (0.1 if me.restart_count == 8 else 60)
while time.monotonic() < until:
    number += 1
    mine = numpy.full(size, number)
    calls = [member.call("double", mine) for member in group]
    mine[:] = 0
    for call in calls:
        assert (call.result(20) == 2 * number).all()
runtime.barrier("end")
kept.clear(), calls.clear()
del call
if me.rank == 0:
    pool = context.get_current().endpoint._transport._unix._pool
    until = time.monotonic() + 5
    while pool.free_idle(0.0) or (used := sum(pool._account._usage_by_slot)):
        assert time.monotonic() < until, "memory of the dead counts"
        time.sleep(0.01)
    print("nothing is in use")
runtime.barrier("seen")
"""


def test_kills_leave_nothing_and_change_nobody_s_data(launch: Launch, write: Write) -> None:
    """A gang whose members exchange arrays and are killed in the midst of it, eight times."""
    script = write("killed.py", _KILLED)
    options = ("--nproc-per-node", "3", "--max-restarts", "8", "--no-tag-output")
    job = launch(*options, "--timeout", "100", str(script))
    assert job.wait(110) == 0, job.describe()
    assert "nothing is in use" in job.out.splitlines()
    assert "AssertionError" not in job.err
    job.assert_nothing_left()
