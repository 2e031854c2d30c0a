"""Measure the CPU time and the peak memory of one receiver's plan for many senders.

`python -m bench.scale_weights SENDERS TENSORS` prints the figures as JSON.

The senders are played: the receiver gets their real offers, and makes its real plan, but no bytes
move. Each tensor has 16 MiB.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec

from runtime.base.tensors.geometry import Box
from runtime.weights.messages import Offer
from runtime.weights.planning import layouts
from runtime.weights.planning.layouts import TensorLayout
from runtime.weights.receive.kept_plans import KeptPlans

SHAPE = (2048, 4096)
MODES = {
    "fsdp,load": "FSDP2 to load=",
    "fsdp,tp": "FSDP2 to a rank of 8",
    "experts,load": "whole experts to load=",
    "experts,tp": "whole experts to a rank of 8",
}


def read_mib(field: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


def make_offers(mode: str, senders: int, names: list[str]) -> Iterator[bytes]:
    """Yield each sender's layout as the receiver fetches it."""
    rows = SHAPE[0] // senders
    first = b""
    for rank in range(senders):
        box = Box((rank * rows, 0), (rows, SHAPE[1]))
        own_names = names
        if mode.startswith("experts"):
            box = Box.whole(SHAPE)
            own_names = names[rank::senders]
        elif first and hasattr(layouts, "drop_inventory"):
            # This equals the real offer, which would take this one process a minute for all ranks.
            layout = layouts.decode_layout(layouts.drop_inventory(first))
            layout.kinds = [msgspec.structs.replace(layout.kinds[0], boxes=(box,))]
            yield msgspec.msgpack.encode(layout)
            continue
        tensors = [TensorLayout(name, SHAPE, "bfloat16", 2, (box,)) for name in own_names]
        first = layouts.encode_layout(tensors)
        yield first


def measure_plan(mode: str, senders: int, tensors: int) -> dict[str, float]:
    """Return the seconds and the MiB that it takes to read the offers and to plan."""
    gc.set_threshold(10_000)  # as in a worker
    names = [
        f"model.layers.{n // 384}.mlp.experts.{n % 384 // 3}.proj{n % 3}.weight"
        for n in range(tensors)
    ]
    wanted = None
    if mode.endswith("tp"):
        rows = Box((0, 0), (SHAPE[0] // 8, SHAPE[1]))
        columns = Box((0, 0), (SHAPE[0], SHAPE[1] // 8))
        layout = [
            TensorLayout(name, SHAPE, "bfloat16", 2, (columns if n % 3 == 2 else rows,))
            for n, name in enumerate(names)
        ]
        wanted = SimpleNamespace(digest="wanted", layout=layout)

    before_mib = read_mib("VmRSS")
    seconds = 0.0
    plans = KeptPlans()
    sources = []
    for rank, data in enumerate(make_offers(mode, senders, names)):
        began = time.process_time()
        plans.add_offer(Offer(data, str(rank)))
        seconds += time.process_time() - began
        participant = SimpleNamespace(peer=f"trainer-{rank}.0")
        sources.append(SimpleNamespace(layout_digest=str(rank), participant=participant))
    began = time.process_time()
    plans.provide_plan(sources, wanted, (), 0)
    seconds += time.process_time() - began
    return {"CPU, s": seconds, "peak, MiB": read_mib("VmHWM") - before_mib}


def main() -> None:
    senders, tensors = map(int, sys.argv[1:])
    cases = [(mode, senders, tensors) for mode in MODES]
    # Each case gets a process of its own, so that the peak of memory is its own.
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        costs = pool.starmap(measure_plan, cases, chunksize=1)
    print(json.dumps(dict(zip(MODES.values(), costs, strict=True))))


if __name__ == "__main__":
    main()
