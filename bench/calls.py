"""Measure calls and a queue within one host, beside xoscar, torch's RPC, Ray and Monarch.

`calls_work.py` defines the work, and the other files `calls_*.py` are the programs of the sides.
"""

from __future__ import annotations

import sys
from functools import partial

from bench import calls_work as work
from bench import common, peers
from bench.common import Side
from bench.results import Row

TORCH = "torch rpc"


def measure_ours() -> common.Metrics:
    roles = [
        common.format_role("caller", "bench.calls_ours:Caller", driver=True),
        common.format_role("server", "bench.calls_ours:Server"),
        common.format_role("producer", "bench.calls_ours:Producer"),
    ]
    return common.run_job("".join(roles))


def measure_rows(turns: int = 11) -> list[Row]:
    xoscar_python = peers.prepare_python("xoscar")
    ray_python = peers.prepare_python("ray")
    monarch_python = peers.prepare_python("torchmonarch")
    sides = [
        Side("runtime", measure_ours),
        Side(peers.XOSCAR, partial(peers.run_offline, xoscar_python, "bench.calls_xoscar")),
        Side(TORCH, partial(peers.run_offline, sys.executable, "bench.calls_torch")),
        Side(peers.RAY, partial(peers.run_offline, ray_python, "bench.calls_ray")),
        Side(peers.MONARCH, partial(peers.run_offline, monarch_python, "bench.calls_monarch")),
    ]
    figures = common.take_turns("calls", sides, turns)
    all_peers = [peers.XOSCAR, TORCH, peers.RAY, peers.MONARCH]
    async_peers = [peers.XOSCAR, peers.MONARCH]
    return [
        Row("one call", figures, work.LONE_CALL, "µs", all_peers),
        Row("one call between async handlers", figures, work.ASYNC_CALL, "µs", async_peers),
        Row("1,000 calls at once", figures, work.BURST, "ms", all_peers),
        Row("a call with an array of 1 MiB", figures, work.ARRAY_CALL, "µs", all_peers),
        Row("a queue, one item at a time", figures, work.QUEUE, "items/s", [peers.XOSCAR]),
    ]
