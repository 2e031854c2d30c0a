"""Format the tables of `RESULTS.md`, and put them into their places in that file."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import psutil

from bench.common import ROOT, Figures, format_number

RESULTS = ROOT / "bench" / "RESULTS.md"
LIBRARIES = ("torch", "transformers", "datasets", "torchdata")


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

    def format_figure(self, side: str) -> str:
        """Return the median of a side, with the least and the most of its turns."""
        median = self.figures.median(side, self.metric)
        if median is None:
            return "failed"
        text = f"{format_number(median)} {self.unit}".strip()
        values = self.figures.turns[side][self.metric]
        if len(values) > 1:
            text += f" ({format_number(min(values))} to {format_number(max(values))})"
        return text

    def format_speed(self, peer: str) -> str:
        """Return how many times as fast as `peer` we are, and say so if that is slower."""
        ours = self.figures.median(self.ours, self.metric)
        theirs = self.figures.median(peer, self.metric)
        if not self.has_ratio or not ours or not theirs:
            return ""
        speed = round(ours / theirs if self.unit.endswith(("/s", "busy")) else theirs / ours, 2)
        return f"**{speed:.2f}, slower**" if speed < 1 else format_number(speed)


def format_cells(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table."""
    table = [headings, ["---"] * len(headings), *rows]
    return [f"| {' | '.join(cells)} |" for cells in table]


def format_table(rows: Sequence[Row], caption: str) -> str:
    """Return the rows as a Markdown table, followed by `caption` and by what went wrong."""
    has_peers = any(row.peers for row in rows)
    headings = ["what", "runtime", "peer", "times as fast"] if has_peers else ["what", "runtime"]
    table = []
    for row in rows:
        cells = [row.what, row.format_figure(row.ours)]
        if has_peers:
            cells.append("<br>".join(f"{peer}: {row.format_figure(peer)}" for peer in row.peers))
            cells.append("<br>".join(row.format_speed(peer) for peer in row.peers))
        table.append(cells)
    lines = format_cells(headings, table)

    notes = [caption]
    comparisons = {row.figures.title: row.figures for row in rows}.values()
    for figures in comparisons:
        for side, errors in figures.errors.items():
            notes.append(f"**Failed turns of {side} in {figures.title}: {len(errors)}.**")
    disturbed = sum(figures.disturbed for figures in comparisons)
    if disturbed:
        notes.append(f"Turns that began on a busy machine: {disturbed}.")
    return "\n".join([*lines, "", " ".join(notes)])


def save_block(name: str, block: str, path: Path = RESULTS) -> None:
    """Replace what stands between `<!-- name -->` and the next `<!-- end -->`."""
    start = f"<!-- {name} -->"
    end = "<!-- end -->"
    before, found, rest = path.read_text().partition(start)
    if not found:
        raise LookupError(f"{path} has no line {start}")
    _, after = rest.split(end, maxsplit=1)
    path.write_text(f"{before}{start}\n\n{block}\n\n{end}{after}")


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
    """Return a sentence with the hardware and the versions of this environment."""
    kernel = platform.release().partition("-")[0]
    versions = [f"Linux {kernel}", f"Python {platform.python_version()}"]
    for name in LIBRARIES:
        versions += [f"{name} {found.version}" for found in metadata.distributions(name=name)][:1]
    memory = f"{psutil.virtual_memory().total / 2**30:.0f} GiB of memory"
    return f"The machine has {describe_processor()} and {memory}, with {', '.join(versions)}."
