"""Run the sides of a measurement in turns, each in fresh processes, and report their figures.

Two sides are never measured one after the other in blocks: they take turns, each turn in new
processes, and the side that begins changes from turn to turn, so that a machine that gets busier
(or warmer) treats both alike. Before a turn the machine is given a moment to become quiet; if it
does not, the turn runs anyway and is counted as disturbed. What is reported is the median with the
least and the most beside it.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

ROOT = Path(__file__).resolve().parents[1]

Metrics = Mapping[str, float]


@dataclass(frozen=True)
class Side:
    """One of the things that are compared. `run` does one turn and returns its figures by name."""

    name: str
    run: Callable[[], Metrics]


@dataclass
class Figures:
    """The values of all turns of one comparison, by side and by metric."""

    title: str
    turns: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    errors: dict[str, list[str]] = field(default_factory=dict)
    disturbed: int = 0

    def add_turn(self, side: str, metrics: Metrics) -> None:
        for metric, value in metrics.items():
            self.turns.setdefault(side, {}).setdefault(metric, []).append(value)

    def median(self, side: str, metric: str) -> float | None:
        values = self.turns.get(side, {}).get(metric)
        return statistics.median(values) if values else None

    def format_table(self) -> str:
        """Return all figures as a Markdown table."""
        lines = [
            f"### {self.title}",
            "",
            "| system | what | median | min | max |",
            "| --- | --- | ---: | ---: | ---: |",
        ]
        for side, metrics in self.turns.items():
            for metric, values in metrics.items():
                numbers = map(format_number, (statistics.median(values), min(values), max(values)))
                lines.append(f"| {side} | {metric} | {' | '.join(numbers)} |")
        for side, errors in self.errors.items():
            lines += [f"- {side} failed: {error}" for error in errors]
        if self.disturbed:
            lines.append(f"- {self.disturbed} runs began while the machine was busy")
        return "\n".join(lines)


def format_number(value: float) -> str:
    if value >= 1000:
        return f"{value:,.0f}"
    if value < 100:
        return f"{value:.3g}"
    return f"{value:.0f}"


def take_turns(title: str, sides: Sequence[Side], turns: int) -> Figures:
    """Run every side `turns` times, alternately.

    A turn that fails is noted and does not end the others.
    """
    figures = Figures(title)
    for turn in range(turns):
        shift = turn % len(sides)
        for side in [*sides[shift:], *sides[:shift]]:
            figures.disturbed += not wait_until_quiet()
            print(f"  {title}: run {turn + 1}/{turns}, {side.name}", file=sys.stderr)
            try:
                metrics = side.run()
            except Exception as error:
                problem = f"{type(error).__name__}: {error}"
                print(f"  {side.name} failed: {problem}", file=sys.stderr)
                figures.errors.setdefault(side.name, []).append(problem)
                continue
            figures.add_turn(side.name, metrics)
    order = [side.name for side in sides]
    figures.turns = {name: figures.turns[name] for name in order if name in figures.turns}
    return figures


def repeat_job_of_all_sides(title: str, roles: str, turns: int) -> Figures:
    """Run a job `turns` times that alternates the sides itself, and writes the figures by side."""
    figures = Figures(title)
    for _ in range(turns):
        figures.disturbed += not wait_until_quiet()
        for side, metrics in run_job(roles).items():
            figures.add_turn(side, metrics)
    return figures


def wait_until_quiet(limit_s: float = 3.0, busy: float = 0.15) -> bool:
    """Wait up to `limit_s` for a quarter of a second in which processor use is below `busy`."""
    until = time.monotonic() + limit_s
    while True:
        if psutil.cpu_percent(interval=0.25) / 100 < busy:
            return True
        if time.monotonic() > until:
            return False


def make_environment(**extra: str) -> dict[str, str]:
    """Return this process's environment without the variables of a surrounding job."""
    foreign = ("RUNTIME_", "PET_", "TORCHELASTIC_", "RANK", "WORLD_SIZE", "LOCAL_", "MASTER_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
    folders = filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])
    return kept | {"PYTHONPATH": os.pathsep.join(folders), "OMP_NUM_THREADS": "1"} | extra


def run_job(
    roles: str, *, limit_s: float = 90, options: Sequence[str] = (), hosts: str = ""
) -> Any:
    """Launch a job of `roles` (see `format_role`), and return the figures that it wrote.

    `hosts` is as for `start_job`.
    """
    with make_workdir() as cwd, start_job(roles, cwd, options, hosts) as job:
        wait_for_exit(job, cwd, limit_s)
        return read_figures(cwd)


def start_job(
    roles: str, cwd: Path, options: Sequence[str] = (), hosts: str = ""
) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """Return a context in which the launcher of a job of `roles` runs.

    With `hosts`, written as "name:slots,…", agents on this machine pose as hosts. What they and
    their workers send to each other then goes by TCP and is encrypted.
    """
    (cwd / "job.toml").write_text(roles)
    program = "tests.support.several" if hosts else "runtime.launch"
    argv = [sys.executable, "-m", program, "--log-dir", str(cwd / "logs"), *options]
    return start_process_tree(
        [*argv, "--job", "job.toml"], cwd=cwd, env=make_environment(PRETENDED_HOSTS=hosts)
    )


def format_role(name: str, entry: str, *, total: int = 1, driver: bool = False) -> str:
    """Return the TOML of a simple role, for `run_job`."""
    return (
        f"[roles.{name}]\nentry = {json.dumps(entry)}\nkind = 'simple'\ntotal = {total}\n"
        f"driver = {str(driver).lower()}\nrestart = {{ policy = 'never', max = 0 }}\n"
    )


def read_figures(cwd: Path) -> Any:
    """Read what a measured process wrote with `timing.write_figures`."""
    return json.loads((cwd / "figures.json").read_text())


@contextlib.contextmanager
def start_process_tree(
    argv: Sequence[str], *, cwd: Path, env: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process in its own session, with its output in `cwd/output`. Kill what it leaves."""
    with open(cwd / "output", "ab") as output:
        process = subprocess.Popen(
            argv,
            cwd=cwd,
            env=env or make_environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    known: set[psutil.Process] = set()
    try:
        with contextlib.suppress(psutil.Error):
            known.add(psutil.Process(process.pid))
        yield process
    finally:
        with contextlib.suppress(psutil.Error):
            known.update(psutil.Process(process.pid).children(recursive=True))
        for member in known:
            with contextlib.suppress(psutil.Error):
                member.kill()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(10)


def wait_for_exit(process: subprocess.Popen[bytes], cwd: Path, timeout: float) -> float:
    """Wait for the process and return the time of its end.

    Raise an error with its output unless it exits with 0 in time.
    """
    try:
        code = process.wait(timeout)
        ended = time.monotonic()
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"did not end in {timeout} s: {show_output(cwd)}") from None
    if code != 0:
        raise RuntimeError(f"exit {code}: {show_output(cwd)}")
    return ended


def wait_for(
    condition: Callable[[], bool], process: subprocess.Popen[bytes], cwd: Path, limit_s: float = 60
) -> None:
    """Wait up to `limit_s` until `condition` holds, as long as the process lives."""
    until = time.monotonic() + limit_s
    while not condition():
        if process.poll() is not None or time.monotonic() > until:
            raise RuntimeError(f"not there (exit {process.poll()}): {show_output(cwd)}")
        time.sleep(0.002)


def show_output(cwd: Path) -> str:
    """Print a failed process's output, which is deleted with its folder. Return its last lines."""
    text = (cwd / "output").read_text(errors="replace").strip()
    print(text, file=sys.stderr)
    return " / ".join(text.splitlines()[-6:])


@contextlib.contextmanager
def make_workdir() -> Iterator[Path]:
    """Create a temporary directory for one turn."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        yield Path(name)


def parse_options(
    description: str, turns: int, quick: int, parts: Sequence[str] = ()
) -> argparse.Namespace:
    """Parse the options of a measurement that also runs outside `python -m bench`.

    In the result, `turns` follows from `--turns` or `--quick`, and `parts` lists the parts to run,
    which are all of them if none was named.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--quick", action="store_true", help=f"{quick} runs instead of {turns}")
    parser.add_argument("--turns", type=int, default=None, help="the runs of every system")
    parser.add_argument("--scale", type=float, default=1.0, help="repeat so many times as often")
    if parts:
        parser.add_argument("parts", nargs="*", help=f"of {', '.join(parts)}; default: all")
    options = parser.parse_args()
    unknown = set(getattr(options, "parts", ())) - set(parts)
    if unknown:
        parser.error(f"no part {', '.join(unknown)}; there are {', '.join(parts)}")
    options.parts = getattr(options, "parts", None) or list(parts)
    exit_on_sigterm()
    if not options.turns:
        options.turns = quick if options.quick else turns
    os.environ["BENCH_SCALE"] = str(options.scale)
    return options


def compile_runtime() -> None:
    """Write the runtime's bytecode, as pip has for the peers, so that no start compiles it."""
    compileall.compile_dir(ROOT / "runtime", quiet=1)


def exit_on_sigterm() -> None:
    """Turn SIGTERM into an exit, so that the running turn ends its processes."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


def report(figures: Sequence[Figures]) -> int:
    """Print all figures. Return 1 if a turn failed, else 0."""
    print("\n\n".join(comparison.format_table() for comparison in figures))
    return int(any(comparison.errors for comparison in figures))
