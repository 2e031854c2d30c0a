"""Measure the time from naming a corpus to its first batch, at a first and at a second launch.

The baseline is `load_dataset` of Hugging Face `datasets`, with as many processes as we have ranks.
"""

from __future__ import annotations

import gzip
import json
import os
import shutil
import time
from functools import partial
from pathlib import Path

import runtime.data
from bench import common, corpus_scan, data, timing
from bench.common import Metrics, Side
from bench.results import Row

PEER = "Hugging Face `load_dataset`"
LAUNCHES = ("first launch", "second launch")

_PROCESSES = 2
_MEGABYTES = 500
_FORMATS = {"jsonl": "jsonl", "jsonl in gzip": "jsonl", "Parquet": "parquet"}


def launch_ours() -> None:
    """Register the corpus in each rank of a job, and take a batch."""
    import pyarrow.parquet  # noqa: F401 - the baseline's imports do not count either
    import torch  # noqa: F401

    paths = json.loads(os.environ["BENCH_PATHS"])
    runtime.barrier("imported")
    began = time.monotonic()
    runtime.DatasetRegistry().register("corpus", paths, os.environ["BENCH_FORMAT"], shuffle=True)
    next(iter(runtime.data.loader("corpus", batch_size=data.BATCH_SIZE, collate_fn=list)))
    runtime.barrier("loaded")
    if runtime.current_worker().actor_info.rank == 0:
        timing.write_figures({"seconds": time.monotonic() - began})


def launch_peer() -> None:
    """Load the corpus in one worker, which starts the further processes, and take a batch."""
    import datasets

    paths = json.loads(os.environ["BENCH_PATHS"])
    builder = os.environ["BENCH_FORMAT"].replace("jsonl", "json")
    began = time.monotonic()
    dataset = datasets.load_dataset(builder, data_files=paths, split="train", num_proc=_PROCESSES)
    dataset.shuffle(seed=0)[: data.BATCH_SIZE]
    timing.write_figures({"seconds": time.monotonic() - began})


def measure_launches(entry: str, total: int, format: str, paths: list[str]) -> Metrics:
    """Launch a job twice, beginning with an empty cache."""
    with common.make_workdir() as cache:
        env = {
            "BENCH_PATHS": json.dumps(paths),
            "BENCH_FORMAT": format,
            "RUNTIME_DATASET_CACHE_DIR": str(cache),
            "HF_HOME": str(cache),
            "HF_HUB_OFFLINE": "1",
        }
        role = common.format_role("trainer", f"bench.corpus:{entry}", total=total, driver=True)
        options = [word for item in env.items() for word in ("-x", "=".join(item))]
        return {
            launch: common.run_job(role, limit_s=600, options=options)["seconds"]
            for launch in LAUNCHES
        }


def write_corpus(name: str, folder: Path) -> list[str]:
    paths = data.write_files(data.Case(_FORMATS[name], _MEGABYTES), folder)
    if "gzip" not in name:
        return paths
    for path in paths:
        with open(path, "rb") as plain, gzip.open(f"{path}.gz", "wb", compresslevel=1) as packed:
            shutil.copyfileobj(plain, packed)
    return [f"{path}.gz" for path in paths]


def measure_rows(turns: int = 3) -> list[Row]:
    rows = []
    for name, format in _FORMATS.items():
        with common.make_workdir() as folder:
            paths = write_corpus(name, folder)
            sides = [
                Side(
                    "runtime", partial(measure_launches, "launch_ours", _PROCESSES, format, paths)
                ),
                Side(PEER, partial(measure_launches, "launch_peer", 1, format, paths)),
            ]
            figures = common.take_turns(name, sides, turns)
        rows += [Row(f"{name}, {launch}", figures, launch, "s", [PEER]) for launch in LAUNCHES]
    return rows + corpus_scan.compare_scans(PEER, turns)
