"""Measure the latency and the throughput of calls between two processes.

Three parts: `same` host (a launched job; its processes find their quickest way to each other
themselves) against a raw asyncio `Protocol` on a unix socket; between `hosts` (ZeroMQ over TCP
loopback) against pyzmq that carries the same payload, and encrypted, as in a job, against not; and
beside a `busy` trainer, whose main thread runs pure Python. All our calls have deadlines.
"""

from __future__ import annotations

import functools
import sys

from bench import common
from bench.common import Figures, Goal, Side
from bench.timing import CALLS, P50, P99

RAW = "raw Protocol, unix socket"
ASYNC = "await, async handler"
PLAIN = "await, plain handler"
JOB_ASYNC = "result(), async handler"
JOB_PLAIN = "result(), plain handler"
ZMQ = "pyzmq, no loop"
ZMQ_LOOP = "pyzmq on add_reader"
TCP = "await, ZeroMQ over TCP"
CURVE = "await, ZeroMQ over TCP with CURVE"
RAW_BUSY = "raw Protocol, busy main thread"
BUSY = "await, busy main thread"


def run_raw(kind: str) -> dict[str, float]:
    """Run one turn of two bare processes."""
    caller = "call unix" if kind == "busy" else f"call {kind}"
    return common.run_programs("bench.raw_rpc", [f"serve {kind}"], caller)


def run_tcp(kind: str) -> dict[str, float]:
    """Run one turn of two endpoints without a job."""
    return common.run_tcp_peers(kind)


def run_job(caller: str, server: str = "Server") -> dict[str, float]:
    """Run one turn of a launched job. `caller` is the entry of the role that calls."""
    roles = common.format_role("server", f"bench.rpc_job:{server}")
    return common.run_job(common.format_role("driver", caller, driver=True) + roles)


def run_blocking(method: str) -> dict[str, float]:
    """Run one turn of a script that blocks on each call of `method`."""
    roles = common.format_role("driver", "bench.rpc_job:block", driver=True)
    roles += f"env = {{ BENCH_METHOD = '{method}' }}\n"
    return common.run_job(roles + common.format_role("server", "bench.rpc_job:Server"))


def compare_same_host(turns: int, with_ours: bool) -> Figures:
    """Compare calls within a host with a raw protocol on a unix socket."""
    sides = [Side(RAW, functools.partial(run_raw, "unix"))]
    if with_ours:
        sides += [
            Side(ASYNC, functools.partial(run_job, "-m bench.rpc_job echo")),
            Side(PLAIN, functools.partial(run_job, "-m bench.rpc_job plain_echo")),
            Side(JOB_ASYNC, functools.partial(run_blocking, "echo")),
            Side(JOB_PLAIN, functools.partial(run_blocking, "plain_echo")),
        ]
    goals = [
        Goal(P50, ASYNC, RAW, 2.5),
        Goal(CALLS, ASYNC, at_least=True, absolute=60_000),
    ]
    return common.take_turns("rpc, same host, 64 bytes there and back", sides, turns, goals)


def compare_between_hosts(turns: int, with_ours: bool) -> Figures:
    """Compare calls over TCP, with and without encryption, with plain pyzmq."""
    sides = [
        Side(ZMQ, functools.partial(run_raw, "zmq")),
        Side(ZMQ_LOOP, functools.partial(run_raw, "zmq-loop")),
    ]
    if with_ours:
        sides += [
            Side(TCP, functools.partial(run_tcp, "small")),
            Side(CURVE, functools.partial(run_tcp, "small-curve")),
        ]
    goals = [
        Goal(P50, TCP, ZMQ_LOOP, 1.5),
        Goal(P50, TCP, ZMQ),
        Goal(P50, CURVE, TCP),
        Goal(CALLS, CURVE, TCP, 0.8, at_least=True),
        Goal(CALLS, TCP, ZMQ, 0.5, at_least=True, absolute=40_000),
    ]
    return common.take_turns("rpc, between hosts (TCP loopback)", sides, turns, goals)


def compare_busy(turns: int, with_ours: bool) -> Figures:
    sides = [Side(RAW_BUSY, functools.partial(run_raw, "busy"))]
    if with_ours:
        sides += [Side(BUSY, functools.partial(run_job, "-m bench.rpc_job echo", "BusyServer"))]
    goals = [Goal(P99, BUSY, absolute=3000)]
    return common.take_turns("rpc, beside a busy main thread", sides, turns, goals)


PARTS = {"same": compare_same_host, "hosts": compare_between_hosts, "busy": compare_busy}


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=7, quick=2, parts=list(PARTS))
    figures = [PARTS[part](options.turns, not options.without_ours) for part in options.parts]
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
