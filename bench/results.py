"""Format the tables of `RESULTS.md`, and put them into their places in that file."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import psutil

from bench.common import ROOT, Figures, format_number

RESULTS = ROOT / "bench" / "RESULTS.md"
LIBRARIES = ("torch", "torchao", "transformers", "datasets", "torchdata")
_PARTS_IN_README = ("cache",)
"""The parts whose tables are too long for the results, and stand beside their methods."""
_ORIGINS = "origins"
_END = "<!-- end -->"


@dataclass(frozen=True)
class Row:
    """One metric of a comparison. A `unit` that ends in "/s" or "busy" is a rate, else a cost."""

    what: str
    figures: Figures
    metric: str
    unit: str
    peers: Sequence[str] = ()
    ours: str = "runtime"
    has_ratio: bool = True
    label: str = "{}"
    """What the table calls each baseline, whose name in `figures` replaces the braces."""

    def format_figure(self, side: str) -> str:
        """Return the median of a side, with the minimum and maximum of its runs."""
        median = self.figures.median(side, self.metric)
        if median is None:
            return "failed"
        text = f"{format_number(median)} {self.unit}".strip()
        values = self.figures.turns[side][self.metric]
        if len(values) > 1:
            text += f" ({format_number(min(values))} to {format_number(max(values))})"
        return text

    def format_baseline(self, peer: str) -> str:
        return f"{self.label.format(peer)}: {self.format_figure(peer)}"

    def format_ratio(self, peer: str) -> str:
        """Return how many times as good as `peer` we are, in bold if that is below 1."""
        ours = self.figures.median(self.ours, self.metric)
        theirs = self.figures.median(peer, self.metric)
        if not self.has_ratio or not ours or not theirs:
            return ""
        ratio = round(ours / theirs if self.unit.endswith(("/s", "busy")) else theirs / ours, 2)
        return f"**{ratio:.2f}**" if ratio < 1 else format_number(ratio)


@dataclass(frozen=True)
class WideRow:
    """A row with several figures of the runtime. `cells` has their texts by their headings."""

    what: str
    figures: Figures
    cells: Mapping[str, str]


def format_cells(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table."""
    table = [headings, ["---"] * len(headings), *rows]
    return [f"| {' | '.join(cells)} |" for cells in table]


def format_table(part: str, rows: Sequence[Row] | Sequence[WideRow]) -> str:
    """Return the rows of a part as a Markdown table."""
    if isinstance(rows[0], WideRow):
        table = [[row.what, *row.cells.values()] for row in rows]
        return "\n".join(format_cells([f"`{part}`", *rows[0].cells], table))

    has_peers = any(row.peers for row in rows)
    headings = [f"`{part}`", "runtime"]
    if has_peers:
        headings += ["baseline", "ratio"]
    table = []
    for row in rows:
        cells = [row.what, row.format_figure(row.ours)]
        if has_peers:
            cells.append("<br>".join(map(row.format_baseline, row.peers)))
            cells.append("<br>".join(map(row.format_ratio, row.peers)))
        table.append(cells)
    return "\n".join(format_cells(headings, table))


def list_problems(rows: Sequence[Row | WideRow]) -> list[str]:
    """Return a sentence for each system whose runs failed, and one on runs that were disturbed."""
    problems = []
    comparisons = {row.figures.title: row.figures for row in rows}.values()
    for figures in comparisons:
        for side, errors in figures.errors.items():
            problems.append(f"Failed runs of {side} in {figures.title}: {len(errors)}.")
    disturbed = sum(figures.disturbed for figures in comparisons)
    if disturbed:
        problems.append(f"Runs that began on a busy machine: {disturbed}.")
    return problems


def save_table(part: str, table: str, commit: str, path: Path = RESULTS) -> None:
    """Put a part's table into its page, and list it in the results with its commit and machine."""
    table_path = path.with_name("README.md") if part in _PARTS_IN_README else path
    table_path.write_text(_replace_block(table_path.read_text(), part, table))

    page = path.read_text()
    _, origins_table, _ = _split_at_block(page, _ORIGINS)
    origins = _parse_origins(origins_table)
    origins[f"`{part}`"] = (commit, describe_machine())
    path.write_text(_replace_block(page, _ORIGINS, _format_origins(origins)))


def _parse_origins(table: str) -> dict[str, tuple[str, str]]:
    """Return the commit and the machine of each part, from the table of `_format_origins`."""
    origins = {}
    for row in table.strip().splitlines()[2:]:
        commits, machine = row.strip("| ").split(" | ")
        for line in commits.split("<br>"):
            commit, _, parts = line.partition(": ")
            origins |= dict.fromkeys(parts.split(", "), (commit, machine))
    return origins


def _format_origins(origins: dict[str, tuple[str, str]]) -> str:
    """Return a table with one row for each machine, which lists the parts by their commits."""
    parts_by_origin = defaultdict(list)
    for part, origin in origins.items():
        parts_by_origin[origin].append(part)

    lines_by_machine = defaultdict(list)
    for (commit, machine), parts in parts_by_origin.items():
        lines_by_machine[machine].append(f"{commit}: {', '.join(parts)}")

    rows = [["<br>".join(lines), machine] for machine, lines in lines_by_machine.items()]
    return "\n".join(format_cells(["commit and tables", "machine"], rows))


def _split_at_block(page: str, name: str) -> tuple[str, str, str]:
    """Split the page behind `<!-- name -->`, and before the next `<!-- end -->`."""
    before, start, rest = page.partition(f"<!-- {name} -->")
    if not start:
        raise LookupError(f"the page has no line <!-- {name} -->")
    block, end, after = rest.partition(_END)
    return before + start, block, end + after


def _replace_block(page: str, name: str, block: str) -> str:
    before, _, after = _split_at_block(page, name)
    return f"{before}\n\n{block}\n\n{after}"


def describe_commit() -> str:
    """Return the commit of the checkout, and say if its files differ from that."""

    def ask_git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()

    try:
        commit = ask_git("rev-parse", "--short", "HEAD")
        changes = ask_git("status", "--porcelain", "runtime", "bench/*.py")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return f"`{commit}` with changes" if changes else f"`{commit}`"


def describe_processor() -> str:
    found = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    model = found[1] if found else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores of {model}"


def describe_machine() -> str:
    """Return the hardware and the versions of this environment."""
    kernel = platform.release().partition("-")[0]
    versions = [f"Linux {kernel}", f"Python {platform.python_version()}"]
    for name in LIBRARIES:
        versions += [f"{name} {found.version}" for found in metadata.distributions(name=name)][:1]
    memory = f"{psutil.virtual_memory().total / 2**30:.0f} GiB of memory"
    return f"{describe_processor()} and {memory}, with {', '.join(versions)}"
