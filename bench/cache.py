"""Count what the dataset cache reads, writes and keeps, for corpora below and above its limit.

`python -m bench.cache FILE` compares two versions of the package. The first run stores its figures
in FILE. Later runs list the cases that read a tenth more than those, or take more disk.
"""

from __future__ import annotations

import argparse
import gzip
import io
import itertools
import json
import logging
import multiprocessing
import random
import time
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import pyarrow.parquet

from bench import common
from bench.cache_host import GB, LIMIT_GB, SimulatedHost
from bench.results import Row
from runtime.datasets import registry
from runtime.datasets.file_source import FileSource

# The model has files of 1 GB and 250,000 rows. To be quick, a row stands for 1,000, and there are a
# quarter as many files, each of which stands for four, with a quarter of the `mix`.
_FILE_GB = 4
_FILE_ROWS = 250
_WINDOW_ROWS = 40
_BATCH_ROWS = 2
_MINUTES_PER_WINDOW = 5
_SHARD_SIZE_AND_MIX = {"default shuffle": (10, 4), "`mix=160`": (1, 40)}
_WINDOWS_BY_LAUNCH = {"first launch": (0, 1, 2), "restart": (2, 3, 4)}
_COSTS = ("read", "written", "peak")


class Case(NamedTuple):
    """A corpus whose text is `caches` times the cache's limit, and how it is shuffled."""

    ending: str
    caches: float
    source_count: int
    shuffle: str

    def __str__(self) -> str:
        sources = "a blend" if self.source_count > 1 else "one source"
        return f"{self.ending}, {self.caches * LIMIT_GB:.0f} GB, {sources}, {self.shuffle}"


_ENDINGS = ("jsonl", "jsonl.gz", "parquet")
CASES = list(
    itertools.starmap(Case, itertools.product(_ENDINGS, (0.5, 1.6, 4), (1, 5), _SHARD_SIZE_AND_MIX))
)


class _CostsRow(Row):
    """A row that has all costs of both launches in one cell."""

    def format_figure(self, side: str) -> str:
        if side not in self.figures.turns:
            return "failed"
        lines = []
        for launch in _WINDOWS_BY_LAUNCH:
            sizes = [self.figures.median(side, f"{launch}, {cost}") for cost in _COSTS]
            lines.append(f"{launch}: {' / '.join(f'{size:.0f}' for size in sizes)} {self.unit}")
        return "<br>".join(lines)


@cache
def make_file_content(ending: str) -> bytes:
    generator = random.Random(0)
    rows = [{"text": generator.randbytes(186).hex()} for _ in range(_FILE_ROWS)]
    if ending == "parquet":
        file = io.BytesIO()
        pyarrow.parquet.write_table(
            pyarrow.Table.from_pylist(rows),
            file,
            data_page_size=2000,
            write_batch_size=5,
            use_dictionary=False,
            write_statistics=False,
        )
        return file.getvalue()
    text = "".join(json.dumps(row) + "\n" for row in rows).encode()
    return gzip.compress(text) if ending.endswith(".gz") else text


def write_corpus(case: Case, folder: Path) -> None:
    """Deal the files out to one subfolder for each source."""
    for number in range(round(case.caches * LIMIT_GB / _FILE_GB)):
        path = folder / str(number % case.source_count) / f"{number}.{case.ending}"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(make_file_content(case.ending))


def train_on_window(host: SimulatedHost, sources: list[FileSource], window: int) -> None:
    """Read one window of each source, and keep its entries in use while the training lasts."""
    positions = range(window * _WINDOW_ROWS, (window + 1) * _WINDOW_ROWS)
    for start in range(0, _WINDOW_ROWS, _BATCH_ROWS):
        for source in sources:
            source.read(0, positions[start : start + _BATCH_ROWS])
    for minute in range(_MINUTES_PER_WINDOW * len(sources)):
        for source in sources:
            source.read(0, [positions[minute]])
        host.now += 60


def play_launch(
    case: Case, folder: Path, launch: str, now: float
) -> tuple[dict[str, float], float]:
    """Register the sources and train on them. Return the costs in GB, and the time at the end."""
    host = SimulatedHost(folder / "cache", now)
    logging.getLogger(registry.__name__).setLevel(logging.ERROR)  # It announces each dataset.
    shard_size, mix = _SHARD_SIZE_AND_MIX[case.shuffle]
    format = case.ending.removesuffix(".gz")

    sources = []
    for number in range(case.source_count):
        name = str(number)
        registry.DatasetRegistry().register(
            name, folder / name, format, shuffle=True, seed=number, shard_size=shard_size
        )
        sources.append(FileSource(name, registry.look_up(name, None).index, mix))
    for source in sources:
        source.prepare()
    for window in _WINDOWS_BY_LAUNCH[launch]:
        train_on_window(host, sources, window)

    sizes = host.read_bytes, host.written_bytes, host.peak_bytes
    costs = {f"{launch}, {cost}": size / GB for cost, size in zip(_COSTS, sizes, strict=True)}
    return costs, host.now


def measure(case: Case) -> common.Metrics:
    """Launch twice on one cache, each time in a new process."""
    costs = {}
    now = time.time()
    with common.make_workdir() as folder:
        write_corpus(case, folder)
        for launch in _WINDOWS_BY_LAUNCH:
            with multiprocessing.get_context("fork").Pool(1) as pool:
                launch_costs, now = pool.apply(play_launch, (case, folder, launch, now))
            costs |= launch_costs
    return costs


def measure_rows(turns: int = 1) -> list[Row]:
    rows: list[Row] = []
    for case in CASES:
        side = common.Side("runtime", partial(measure, case))
        figures = common.take_turns(str(case), [side], turns)
        rows.append(_CostsRow(str(case), figures, metric="", unit="GB"))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cache", description=__doc__)
    parser.add_argument("file", type=Path, metavar="FILE")
    path = parser.parse_args().file
    costs = {f"{case}, {name}": size for case in CASES for name, size in measure(case).items()}
    if not path.exists():
        path.write_text(json.dumps(costs, indent=1))
        return
    for name, earlier in json.loads(path.read_text()).items():
        reads_more = name.endswith("read") and costs[name] > 1.1 * earlier
        keeps_more = name.endswith("peak") and round(costs[name]) > round(earlier)
        if reads_more or keeps_more:
            print(f"{name}: {costs[name]:.1f} GB instead of {earlier:.1f}")


if __name__ == "__main__":
    main()
