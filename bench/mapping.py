"""Measure `map_to_files` beside Ray Data: busy engines, a killed job, and rows without work.

`mapping_work.py` defines the work. The other files `mapping_*.py` are the programs of the sides.
A run fails unless each input's row is in the output exactly once.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from bench import common, offline, peers, timing
from bench import mapping_work as work
from bench.common import Side
from bench.results import Row

_ROLES = common.format_role("engine", "bench.mapping_ours:Engine", total=work.ENGINES)
_ROLES += common.format_role("writer", "bench.mapping_ours:write", driver=True)
_OURS = [sys.executable, "-m", "runtime.launch", "--job", "job.toml", "--log-dir", "logs"]
_LIMIT_S = 900
_IDLE_BLOCK_SIZES = (10_000, 50_000)
"""Ray Data is fastest with one of these sizes for rows without work. Blocks of 2,000 are slower."""


def start(
    command: Sequence[str], cwd: Path, count: int, *, sleeps: bool, is_sync: bool = False
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    (cwd / "job.toml").write_text(_ROLES)
    env = common.make_environment(
        MAP_INPUTS=str(count), MAP_SLEEPS="yes" if sleeps else "", MAP_SYNC="yes" if is_sync else ""
    )
    return common.start_process_tree(command, cwd=cwd, env=env)


def list_parts(cwd: Path) -> list[Path]:
    return list(cwd.glob("out/[!.]*"))


def read_times(cwd: Path, event: str) -> list[float]:
    """Return the times at which requests have had this event, "start" or "end"."""
    log = cwd / work.CALL_LOG
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return [float(line.split()[1]) for line in lines if line.startswith(event)]


def check_rows(cwd: Path, count: int) -> None:
    parts = (part.read_bytes().splitlines() for part in list_parts(cwd))
    numbers = sorted(json.loads(line)["id"] for lines in parts for line in lines)
    if numbers != list(range(count)):
        raise RuntimeError(f"{count} inputs gave {len(numbers)} rows, {len(set(numbers))} distinct")


def poll(condition: Callable[[], bool], job: subprocess.Popen[bytes], cwd: Path) -> None:
    """Wait for a condition that is too costly to test all the time."""

    def test_and_rest() -> bool:
        time.sleep(0.05)
        return condition()

    common.wait_for(test_and_rest, job, cwd, _LIMIT_S)


def measure_clean_run(command: Sequence[str], count: int) -> common.Metrics:
    with common.make_workdir() as cwd:
        began = time.monotonic()
        with start(command, cwd, count, sleeps=True) as job:
            poll(lambda: bool(list_parts(cwd)), job, cwd)
            first_row_s = time.monotonic() - began
            common.wait_for_exit(job, cwd, _LIMIT_S)
        check_rows(cwd, count)
        starts = read_times(cwd, "start")
        ends = read_times(cwd, "end")
    # Count only until the last input begins, after which no system has work to give.
    last_start = max(starts)
    busy_s = sum(min(end, last_start) for end in ends) - sum(starts)
    available_s = work.ENGINES * work.SLOTS_PER_ENGINE * (last_start - min(starts))
    return {"busy": 100 * busy_s / available_s, "first row": first_row_s}


def measure_killed_run(command: Sequence[str], count: int) -> common.Metrics:
    with common.make_workdir() as cwd:
        # Leaving the block kills all processes of the job.
        with start(command, cwd, count, sleeps=True) as job:
            poll(lambda: len(read_times(cwd, "end")) >= count // 2, job, cwd)
        with start(command, cwd, count, sleeps=True) as job:
            common.wait_for_exit(job, cwd, _LIMIT_S)
        check_rows(cwd, count)
        return {"redone": len(read_times(cwd, "start")) - count}


def measure_rows_without_work(
    command: Sequence[str], count: int, *, is_sync: bool = False
) -> common.Metrics:
    with common.make_workdir() as cwd:
        began = time.monotonic()
        with start(command, cwd, count, sleeps=False, is_sync=is_sync) as job:
            ended = common.wait_for_exit(job, cwd, _LIMIT_S)
        check_rows(cwd, count)
    return {"time": ended - began}


def measure_sync_rows_without_work(command: Sequence[str], count: int) -> common.Metrics:
    return measure_rows_without_work(command, count, is_sync=True)


def compare(
    measure: Callable[[Sequence[str], int], common.Metrics],
    count: int,
    block_sizes: Sequence[int],
    turns: int,
) -> tuple[common.Figures, list[str]]:
    """Run our side, and Ray's with each block size. Return the figures and Ray's sides."""
    ray_command = [peers.prepare_python("ray-data"), "-m", "bench.mapping_ray"]
    commands = {
        f"{peers.RAY_DATA}, blocks of {size:,}": offline.wrap([*ray_command, str(size)])
        for size in block_sizes
    }
    sides = [
        Side(name, partial(measure, command, count))
        for name, command in {"runtime": _OURS, **commands}.items()
    ]
    return common.take_turns(measure.__name__, sides, turns), list(commands)


def measure_rows(turns: int = 3) -> list[Row]:
    count = timing.scale_count(5120)
    many = timing.scale_count(1_000_000)
    clean, rays = compare(measure_clean_run, count, [64], turns)
    killed, rays_killed = compare(measure_killed_run, count, [32], turns)
    idle, rays_idle = compare(measure_rows_without_work, many, _IDLE_BLOCK_SIZES, turns)
    sync, rays_sync = compare(measure_sync_rows_without_work, many, _IDLE_BLOCK_SIZES, turns)
    return [
        Row("the engines' slots in use", clean, "busy", "% busy", rays),
        Row("from the launch to the first row in a file", clean, "first row", "s", rays),
        Row("calls redone after a kill of the whole job", killed, "redone", "calls", rays_killed),
        Row(f"{many:,} rows without work, from the launch on", idle, "time", "s", rays_idle),
        Row("the same with a sync handler", sync, "time", "s", rays_sync),
    ]
