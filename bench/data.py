"""Measure one rank of 8 on a shuffled dataset, beside Hugging Face `datasets` with torchdata.

Run `python -m bench.data [CASE...]`. The extra `test` installs both peers.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import random
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet

import runtime.data
from bench import timing
from bench.common import Metrics, Side, make_workdir, parse_options, report, take_turns
from bench.results import Row

RANKS = 8
BATCH_SIZE = 32
FILES = 8
MB = 10**6


@dataclass(frozen=True)
class Case:
    """A dataset, and how it is read. With `is_cold`, none of it is in the page cache at first."""

    format: str
    megabytes: int
    row_bytes: int = 1000
    has_tokens: bool = False
    workers: int = 0
    is_cold: bool = False

    @property
    def rows(self) -> int:
        return timing.scale_count(self.megabytes * MB // self.row_bytes, least=1000)


CASES = {
    "jsonl-100MB": Case("jsonl", 100),
    "jsonl-1GB": Case("jsonl", 1000),
    "documents-100MB": Case("jsonl", 100, row_bytes=30_000),
    "documents-1GB": Case("jsonl", 1000, row_bytes=30_000),
    "tokens-100MB": Case("jsonl", 100, row_bytes=3500, has_tokens=True),
    "arrow-100MB": Case("arrow", 100),
    "arrow-1GB": Case("arrow", 1000),
    "parquet-100MB": Case("parquet", 100),
    "parquet-1GB": Case("parquet", 1000),
    "workers-1GB": Case("jsonl", 1000, workers=2),
    "cold-1GB": Case("jsonl", 1000, is_cold=True),
}


def make_rows(case: Case, numbers: range) -> Iterator[dict[str, Any]]:
    generator = random.Random(numbers.start)
    for number in numbers:
        if case.has_tokens:
            yield {"id": number, "tokens": generator.choices(range(50_000), k=512)}
        else:
            yield {"id": number, "text": generator.randbytes(case.row_bytes // 2 - 12).hex()}


def write_files(case: Case, folder: Path) -> list[str]:
    """Write the dataset of `case` into `folder`, and return the paths of its files."""
    rows_per_file = case.rows // FILES
    paths = [f"{folder}/{number}.{case.format}" for number in range(FILES)]
    for number, path in enumerate(paths):
        rows = make_rows(case, range(number * rows_per_file, (number + 1) * rows_per_file))
        if case.format == "jsonl":
            with open(path, "w") as file:
                file.writelines(json.dumps(row) + "\n" for row in rows)
            continue
        table = pyarrow.Table.from_pylist(list(rows))
        if case.format == "parquet":
            pyarrow.parquet.write_table(table, path, row_group_size=5000)
        else:
            with pyarrow.ipc.new_stream(path, table.schema) as writer:
                writer.write_table(table, max_chunksize=1000)
    return paths


def open_ours(case: Case, paths: list[str]) -> Any:
    runtime.DatasetRegistry().register("rows", paths, case.format, shuffle=True, seed=1)
    dataset = runtime.ShardedDataset("rows", rank=0, world_size=RANKS)
    return runtime.data.loader(dataset, BATCH_SIZE, collate_fn=list, num_workers=case.workers)


def load_with_peer(case: Case, paths: list[str], *, streaming: bool) -> Any:
    import datasets

    if case.format == "arrow" and not streaming:  # as `load_from_disk` does, without a copy
        return datasets.concatenate_datasets([datasets.Dataset.from_file(path) for path in paths])
    builder = "json" if case.format == "jsonl" else case.format
    return datasets.load_dataset(builder, data_files=paths, split="train", streaming=streaming)


def open_map_style(case: Case, paths: list[str]) -> Any:
    """Return a loader over a map-style dataset of Hugging Face."""
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    dataset = load_with_peer(case, paths, streaming=False)
    sampler = StatefulDistributedSampler(dataset, num_replicas=RANKS, rank=0, seed=1)
    return StatefulDataLoader(
        dataset, BATCH_SIZE, sampler=sampler, collate_fn=list, num_workers=case.workers
    )


def open_streaming(case: Case, paths: list[str]) -> Any:
    from datasets.distributed import split_dataset_by_node
    from torchdata.stateful_dataloader import StatefulDataLoader

    # Each rank gets a file of its own, which is the best case of streaming.
    dataset = split_dataset_by_node(load_with_peer(case, paths, streaming=True), 0, RANKS)
    dataset = dataset.shuffle(seed=1, buffer_size=1000)
    return StatefulDataLoader(dataset, BATCH_SIZE, collate_fn=list, num_workers=case.workers)


Open = Callable[[Case, list[str]], Any]
SIDES: dict[str, Open] = {
    "ours": open_ours,
    "map-style": open_map_style,
    "streaming": open_streaming,
}


def read_counter(file: str, name: str) -> int:
    for line in Path("/proc/self", file).read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1])
    raise LookupError(name)


def count_bytes_read() -> int:
    """Count what this process has read by system calls, and the pages of files that it maps."""
    return read_counter("io", "rchar") + read_counter("status", "RssFile") * 1024


def drop_from_page_cache(folder: Path) -> None:
    os.sync()
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure_first_use(open_loader: Open, case: Case, paths: list[str]) -> Metrics:
    """Measure the way to the first batch while the side's own cache is empty."""
    memory_kib = read_counter("status", "VmRSS")
    bytes_read = read_counter("io", "rchar")
    cpu_s = time.process_time()
    next(iter(open_loader(case, paths)))
    return {
        "first use, CPU s": time.process_time() - cpu_s,
        "first use, MB read": (read_counter("io", "rchar") - bytes_read) / MB,
        "first use, MiB": (read_counter("status", "VmHWM") - memory_kib) / 1024,
    }


def measure_epoch(open_loader: Open, case: Case, paths: list[str]) -> Metrics:
    """Measure the speed, the reads and the memory of one epoch."""
    memory_kib = read_counter("status", "VmRSS")
    loader = open_loader(case, paths)
    if case.is_cold:
        drop_from_page_cache(Path(paths[0]).parent)

    bytes_read = count_bytes_read()
    disk_bytes = read_counter("io", "read_bytes")
    cpu_s = time.process_time()
    began = time.perf_counter()
    samples = sum(map(len, loader))
    figures = {"samples/s": samples / (time.perf_counter() - began)}
    assert abs(samples - case.rows / RANKS) <= 1, samples

    if case.is_cold:
        figures["MB from the disk"] = (read_counter("io", "read_bytes") - disk_bytes) / MB
    if not case.workers:  # The counters are those of this process alone.
        figures["samples/CPU s"] = samples / (time.process_time() - cpu_s)
        figures["MB read"] = (count_bytes_read() - bytes_read) / MB
        figures["MiB"] = (read_counter("status", "VmHWM") - memory_kib) / 1024
    return figures


def stop_in_mid_epoch(open_loader: Open, case: Case, paths: list[str]) -> Any:
    loader = open_loader(case, paths)
    batches = iter(loader)
    for _ in islice(batches, case.rows // RANKS // BATCH_SIZE // 2):
        pass
    return loader.state_dict()


def measure_resume(open_loader: Open, case: Case, paths: list[str], state: Any) -> Metrics:
    """Measure the way from a saved position to the next batch."""
    loader = open_loader(case, paths)
    bytes_read = count_bytes_read()
    cpu_s = time.process_time()
    loader.load_state_dict(state)
    batches = iter(loader)
    next(batches)
    return {
        "resume, CPU ms": (time.process_time() - cpu_s) * 1000,
        "resume, MB read": (count_bytes_read() - bytes_read) / MB,
    }


def run_forked(function: Callable[..., Any], *values: Any) -> Any:
    """Call a function in a new process, which has the libraries already and nothing else."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *values).result()


def measure_once(open_loader: Open, case: Case, paths: list[str]) -> Metrics:
    """Measure the first use, which fills the side's cache, and a resume."""
    first_use = run_forked(measure_first_use, open_loader, case, paths)
    if case.workers or case.is_cold:
        return {}
    state = run_forked(stop_in_mid_epoch, open_loader, case, paths)
    return {**first_use, **run_forked(measure_resume, open_loader, case, paths, state)}


def run_turn(open_loader: Open, case: Case, paths: list[str], once: Metrics) -> Metrics:
    return {**run_forked(measure_epoch, open_loader, case, paths), **once}


def prepare_case(case: Case, folder: Path) -> list[str]:
    """Write the dataset of `case` into `folder`, put the caches there, and return its paths."""
    import datasets

    os.environ["RUNTIME_DATASET_CACHE_DIR"] = str(folder / "ours")
    datasets.config.HF_DATASETS_CACHE = folder / "theirs"
    return run_forked(write_files, case, folder)


def compare(name: str, turns: int, folder: Path) -> Any:
    """Write the dataset of the case `name`, and measure all sides on it in turns."""
    case = CASES[name]
    paths = prepare_case(case, folder)
    sides = []
    for side, open_loader in SIDES.items():
        once = measure_once(open_loader, case, paths)
        sides.append(Side(side, partial(run_turn, open_loader, case, paths, once)))
    return take_turns(name, sides, turns)


def compare_epochs(name: str, turns: int) -> Any:
    """Measure only the epochs of the case `name`, and only beside the faster of the peers."""
    case = CASES[name]
    with make_workdir() as folder:
        paths = prepare_case(case, folder)
        sides = []
        for side in ("ours", "map-style"):
            run_forked(measure_first_use, SIDES[side], case, paths)  # This fills its cache.
            sides.append(Side(side, partial(run_forked, measure_epoch, SIDES[side], case, paths)))
        os.sync()  # Otherwise the first turns would compete with the writing of these files.
        return take_turns(name, sides, turns)


def measure_rows(turns: int = 5) -> list[Row]:
    prepare_process()
    titles = {
        "jsonl-1GB": "rows of 1 KB, from the page cache",
        "documents-1GB": "rows of 30 KB, from the page cache",
        "cold-1GB": "rows of 1 KB, from a cold disk",
    }
    baseline = {"peers": ["map-style"], "label": "Hugging Face `datasets`"}
    return [
        Row(title, compare_epochs(name, turns), "samples/s", "samples/s", ours="ours", **baseline)
        for name, title in titles.items()
    ]


def prepare_process() -> None:
    """Import and set up what all forked turns share."""
    os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1")
    warnings.filterwarnings("ignore", module="torchdata")
    # Import these before the forks, so that no side's figures include an import.
    import datasets.distributed  # noqa: F401
    import torchdata.stateful_dataloader  # noqa: F401

    import runtime.datasets.dataset  # noqa: F401

    gc.freeze()  # Otherwise each child's first collection copies all of their pages.


def main() -> None:
    """Run the chosen cases and print their figures."""
    options = parse_options(__doc__, turns=5, quick=3, parts=list(CASES))
    prepare_process()
    results = []
    for name in options.parts:
        with make_workdir() as folder:
            results.append(compare(name, options.turns, folder))
    sys.exit(report(results))


if __name__ == "__main__":
    main()
