"""Measure calls to every member of a role, and broadcasts of weights to a role.

Three parts: `gather`, 8 and 32 members, 64 bytes there and back, against a raw asyncio `Protocol`
that asks as many processes over unix sockets; `broadcast` of 64 MiB to 8 members against one memcpy
of the same bytes, with the number of copies of the payload that this made; and `hosts`, the same to
4 members of another host (as on two hosts: TCP over the loopback, CURVE), against a broadcast that
sends the bytes to each of them, and against `sendall` of the bytes to one raw socket.
"""

from __future__ import annotations

import functools
import sys

from bench import common, tensor
from bench.common import Figures, Goal, Side
from bench.raw_bulk import WARM
from bench.timing import COPIES, P50

RAW = "raw Protocol, fan-out"
ASYNC = "await"
PLAIN = "result()"
MEMCPY = "memcpy"
BROADCAST = "broadcast to 8"
SENDALL = "sendall, once"
DIRECT = "to each of 4 directly"
HELD = "to one of 4 for all"


def run_raw(members: int) -> dict[str, float]:
    return common.run_programs("bench.raw_rpc", ["serve unix"] * members, "call unix")


def run_job(caller: str, members: int, server: str = "rpc_job:Server") -> dict[str, float]:
    """Run one turn of a launched job. `caller` is the entry of the role that calls."""
    servers = common.format_role("server", f"bench.{server}", total=members)
    return common.run_job(common.format_role("driver", caller, driver=True) + servers)


def compare_gather(turns: int, with_ours: bool) -> list[Figures]:
    """Compare calls to 8 and to 32 members with a fan-out over raw sockets."""
    figures = []
    for members, limit in ((8, 1000), (32, 4000)):
        sides = [Side(RAW, functools.partial(run_raw, members))]
        if with_ours:
            script = "-m bench.rpc_job echo all"
            entry = "bench.rpc_job:block_all"
            sides.append(Side(ASYNC, functools.partial(run_job, script, members)))
            sides.append(Side(PLAIN, functools.partial(run_job, entry, members)))
        goals = [Goal(P50, side, RAW, absolute=limit) for side in (ASYNC, PLAIN)]
        title = f"group: {members} members called and gathered"
        figures.append(common.take_turns(title, sides, turns, goals))
    return figures


def run_memcpy() -> dict[str, float]:
    figures: dict[str, float] = common.run_programs("bench.raw_bulk", [], "call memcpy-64")
    return {WARM: figures[WARM], COPIES: 1.0}


def compare_broadcast(turns: int, with_ours: bool) -> list[Figures]:
    sides = [Side(MEMCPY, run_memcpy)]
    if with_ours:
        caller = "-m bench.group_job"
        sides += [Side(BROADCAST, functools.partial(run_job, caller, 8, "group_job:Learner"))]
    goals = [Goal(COPIES, BROADCAST, absolute=1.1), Goal(WARM, BROADCAST, MEMCPY)]
    return [common.take_turns("group: broadcast of 64 MiB", sides, turns, goals)]


def run_sendall() -> dict[str, float]:
    return {WARM: tensor.run_raw("fresh-64")[WARM], COPIES: 1.0}


def run_on_two_hosts(way: str) -> dict[str, float]:
    """Run one turn of a job on two hosts. `way` is "held" or "direct"."""
    driver = common.format_role("driver", f"-m bench.group_job {way}", driver=True)
    servers = common.format_role("server", "bench.group_job:Learner", total=4)
    options = ("--arena", "1GiB")
    return common.run_job(driver + servers, options=options, hosts="a:1,b:4")


def compare_between_hosts(turns: int, with_ours: bool) -> list[Figures]:
    """Compare the two ways to broadcast to another host with one `sendall`."""
    sides = [Side(SENDALL, run_sendall)]
    if with_ours:
        sides += [Side(DIRECT, functools.partial(run_on_two_hosts, "direct"))]
        sides += [Side(HELD, functools.partial(run_on_two_hosts, "held"))]
    goals = [
        Goal(COPIES, HELD, absolute=1.1),
        Goal(WARM, HELD, DIRECT, 1.0, at_least=True),
        Goal(WARM, DIRECT, SENDALL),
    ]
    return [common.take_turns("group: broadcast of 64 MiB to another host", sides, turns, goals)]


PARTS = {"gather": compare_gather, "broadcast": compare_broadcast, "hosts": compare_between_hosts}


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=5, quick=2, parts=list(PARTS))
    with_ours = not options.without_ours
    figures = []
    for part in options.parts:
        figures += PARTS[part](options.turns, with_ours)
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
