"""Measure the CPU time and the peak memory of one receiver's plan for many senders.

    python -m bench.scale_weights [COMMIT]

The senders are played: the receiver gets their real offers, and makes its real plan, but no bytes
move. Each tensor has 16 MiB. COMMIT, by default the release, is measured only at the smallest size,
since it needs minutes and many GiB for the others.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

RELEASE = "8762c46"
SHAPE = (2048, 4096)
SMALL_SIZE = (64, 3_000)
GOALS = {(128, 30_000): (49 / 20, 4.2 * 1024 / 20), (512, 30_000): (float("inf"), 512)}
"""The most seconds and MiB for so many senders and tensors."""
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
    import msgspec

    from runtime.base.geometry import Box
    from runtime.weights import layouts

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
        tensors = [layouts.TensorLayout(name, SHAPE, "bfloat16", 2, (box,)) for name in own_names]
        first = layouts.encode_layout(tensors)
        yield first


def measure_plan(mode: str, senders: int, tensors: int) -> tuple[float, float]:
    """Return the seconds and the MiB that it takes to read the offers and to plan."""
    from runtime.base.geometry import Box
    from runtime.weights.kept_plans import KeptPlans
    from runtime.weights.layouts import TensorLayout
    from runtime.weights.messages import Offer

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
    return seconds, read_mib("VmHWM") - before_mib


def serve_cases(cases: list[tuple[str, int, int]]) -> None:
    """Print the figures of each case as JSON, for the package that is on the path."""
    import runtime.weights.kept_plans  # noqa: F401 - all cases share the import of torch

    # Each case gets a process of its own, so that the peak of memory is its own.
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        print(json.dumps(pool.starmap(measure_plan, cases, chunksize=1)))


def run_cases(root: Path, cases: list[tuple[str, int, int]]) -> list[tuple[float, float]]:
    """Return the figures of each case with the package in `root`."""
    from bench import common

    # With -P, the files beside this one do not hide modules of the standard library.
    command = [sys.executable, "-P", __file__, "--cases", json.dumps(cases)]
    env = common.make_environment(PYTHONPATH=str(root))
    return json.loads(subprocess.check_output(command, env=env))


def measure(commit: str | None = RELEASE) -> bool:
    """Print a row for each size and mode, and return whether all goals are met.

    With `commit=None`, nothing is compared, so this needs no history of git.
    """
    from bench import common
    from bench.launch_cpu import export_package

    cases = [(mode, *size) for size in (SMALL_SIZE, *GOALS) for mode in MODES]
    earlier = {}
    if commit is not None:
        small_cases = cases[: len(MODES)]
        with common.make_workdir() as folder:
            export_package(commit, folder)
            earlier = dict(zip(small_cases, run_cases(folder, small_cases), strict=True))

    print("weights: one receiver's plan for senders x tensors, in CPU time and peak memory")
    are_goals_met = True
    for case, (seconds, mib) in zip(cases, run_cases(common.ROOT, cases), strict=True):
        mode, senders, tensors = case
        row = f"  {senders:>3} x {tensors:>6,}  {MODES[mode]:<28} {seconds:5.2f} s {mib:4.0f} MiB"
        if case in earlier:
            row += f"   {commit}: {earlier[case][0]:5.2f} s {earlier[case][1]:4.0f} MiB"
        if (senders, tensors) in GOALS:
            most_seconds, most_mib = GOALS[senders, tensors]
            is_met = seconds <= most_seconds and mib <= most_mib
            row += "   goal met" if is_met else "   goal MISSED"
            are_goals_met &= is_met
        print(row, flush=True)
    return are_goals_met


if __name__ == "__main__":
    if sys.argv[1:2] == ["--cases"]:
        serve_cases(json.loads(sys.argv[2]))
    else:
        sys.exit(0 if measure(*sys.argv[1:]) else 1)
