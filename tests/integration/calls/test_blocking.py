"""The blocking API in a forked child."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import runtime
from runtime.errors import Closed, MisuseError
from runtime.worker.node_thread import NodeThread
from tests.unit.worker.played_agent import _fail, _process_as_it_was, peer

__all__ = ["_process_as_it_was", "peer"]  # fixtures


def test_a_forked_child_has_no_node_and_does_not_hang(peer: NodeThread) -> None:
    peer.run(peer.node.join())
    code = _in_child(lambda: _check_forked(peer))
    assert code == 0
    runtime.barrier("after the fork", timeout=5)


def _check_forked(peer: NodeThread) -> int:
    problems = 0
    for attempt in (
        lambda: runtime.barrier("x"),
        peer.start_in_background,
        lambda: peer.run(_fail()),
    ):
        try:
            attempt()
        except (MisuseError, Closed):
            continue
        problems += 1
    return problems + (not peer.stop())


def _in_child(work: Callable[[], int]) -> int:
    pid = os.fork()
    if pid == 0:
        code = 99
        try:
            code = work()
        finally:
            os._exit(code)
    for _ in range(500):
        done, status = os.waitpid(pid, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.01)
    os.kill(pid, 9)
    os.waitpid(pid, 0)
    raise AssertionError("the forked child hangs")
