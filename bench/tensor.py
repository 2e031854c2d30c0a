"""Measure calls whose argument is an array of 1, 64 or 512 MiB, each until its answer.

Two parts: `same` host (a launched job) against memcpy of the same bytes; between `hosts` (ZeroMQ
over TCP loopback) against `sendall` and `recv_into`. "First use" is the first call with such an
array in fresh processes; it also makes the link, but for the side that has made one call without an
array before. "Warm" is a stream of calls, up to 64 MiB but no more than eight of them under way,
which is what copies of the same bytes can be held against; "one by one" has the way there and back
in each figure. The callee gets an array that it may read and write, and does nothing with it; in a
second figure it reads every byte. That nobody sees what a callee writes into its array is looked at
in each turn.
"""

from __future__ import annotations

import functools
import sys

from bench import common
from bench.common import Figures, Goal, Side
from bench.raw_bulk import FIRST, TOUCH, WARM

SIZES = (1, 64, 512)
MEMCPY = "memcpy"
JOB = "await, same host"
LINKED = "await, link is up"
KEPT = "sendall, kept buffer"
FRESH = "sendall, new buffers"
TCP = "await, ZeroMQ over TCP"
CURVE = "await, ZeroMQ over TCP with CURVE"


def run_raw(kind: str) -> dict[str, float]:
    servers = [] if kind.startswith("memcpy") else [f"serve {kind}"]
    return common.run_programs("bench.raw_bulk", servers, f"call {kind}")


def run_tcp(kind: str) -> dict[str, float]:
    return common.run_tcp_peers(kind)


def run_job(mib: int, what: str = "all") -> dict[str, float]:
    """Run one turn of a launched job."""
    caller = common.format_role("driver", f"-m bench.tensor_job {mib} {what}", driver=True)
    return common.run_job(caller + common.format_role("sink", "bench.tensor_job:Sink", total=2))


def compare_same_host(mib: int, turns: int, with_ours: bool) -> Figures:
    """Compare an argument of `mib` MiB within a host with memcpy."""
    sides = [Side(MEMCPY, functools.partial(run_raw, f"memcpy-{mib}"))]
    if with_ours:
        sides += [Side(JOB, functools.partial(run_job, mib))]
        sides += [Side(LINKED, functools.partial(run_job, mib, "first"))]
    goals = [
        Goal(WARM, JOB, MEMCPY, 0.8, at_least=True),
        *(Goal(FIRST, side, MEMCPY, 0.5, at_least=True) for side in (JOB, LINKED)),
    ]
    return common.take_turns(f"argument of {mib} MiB, same host", sides, turns, goals)


def compare_between_hosts(mib: int, turns: int, with_ours: bool) -> Figures:
    """Compare an argument of `mib` MiB over TCP with `sendall`."""
    sides = [
        Side(KEPT, functools.partial(run_raw, f"tcp-{mib}")),
        Side(FRESH, functools.partial(run_raw, f"fresh-{mib}")),
    ]
    if with_ours:
        sides += [
            Side(TCP, functools.partial(run_tcp, f"{mib}")),
            Side(CURVE, functools.partial(run_tcp, f"{mib}-curve")),
        ]
    goals = [Goal(what, TCP, FRESH, 0.8, at_least=True) for what in (WARM, TOUCH)]
    goals += [Goal(WARM, CURVE, TCP)]
    return common.take_turns(f"argument of {mib} MiB, TCP loopback", sides, turns, goals)


PARTS = {"same": compare_same_host, "hosts": compare_between_hosts}


def main() -> int:
    """Run the chosen parts for each size, and return the exit code."""
    options = common.parse_options(__doc__ or "", turns=5, quick=2, parts=list(PARTS))
    figures = []
    for part in options.parts:
        for mib in SIZES:
            figures.append(PARTS[part](mib, options.turns, not options.without_ours))
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
