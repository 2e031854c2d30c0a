"""Run the sides of a measurement in turns, each in fresh processes, and report their figures.

Two sides are never measured one after the other in blocks: they take turns, each turn in new
processes, and the side that begins changes from turn to turn, so that a machine that gets busier
(or warmer) treats both alike. Before a turn the machine is given a moment to become quiet; if it
does not, the turn runs anyway and is counted as disturbed. What is reported is the median with the
least and the most beside it, and the ratio of medians.
"""

from __future__ import annotations

import argparse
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


@dataclass(frozen=True)
class Goal:
    """A bound on the median of `metric` for the side `ours`.

    `ratio` bounds it by a multiple of the median of the side `theirs`, to which `plus` is added.
    `absolute` bounds it by a number. If both are given, both must hold; if neither is, the ratio is
    only shown. The bounds are upper bounds, or lower bounds with `at_least`.
    """

    metric: str
    ours: str
    theirs: str = ""
    ratio: float | None = None
    at_least: bool = False
    absolute: float | None = None
    plus: float = 0.0

    def describe(self) -> str:
        """Return the goal as the table shows it, such as "≤ 1.5 × torchrun"."""
        bounds = []
        if self.ratio is not None:
            allowance = f" + {self.plus:g}" if self.plus else ""
            bounds.append(f"{self.ratio:.3g} × {self.theirs}{allowance}")
        if self.absolute is not None:
            bounds.append(f"{self.absolute:g}")
        sign = "≥" if self.at_least else "≤"
        return ", ".join(f"{sign} {bound}" for bound in bounds)

    def is_reached(self, ours: float, theirs: float | None) -> bool | None:
        """Return whether the goal is reached, or None if it has no bound or lacks their figure."""
        bounds = []
        if self.ratio is not None:
            if not theirs:
                return None
            bounds.append(self.ratio * theirs + self.plus)
        if self.absolute is not None:
            bounds.append(self.absolute)
        if not bounds:
            return None
        if self.at_least:
            return ours >= max(bounds)
        return ours <= min(bounds)


@dataclass
class Figures:
    """The values of all turns of one comparison, by side and by metric."""

    title: str
    goals: Sequence[Goal] = ()
    turns: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    errors: dict[str, list[str]] = field(default_factory=dict)
    disturbed: int = 0
    load: list[float] = field(default_factory=list)

    def median(self, side: str, metric: str) -> float | None:
        values = self.turns.get(side, {}).get(metric)
        return statistics.median(values) if values else None

    def iter_rows(self) -> Iterator[dict[str, Any]]:
        """Yield a row for each side and metric, with the ratio and the goal if there is one."""
        for side, metrics in self.turns.items():
            for metric, values in metrics.items():
                row: dict[str, Any] = {
                    "side": side,
                    "metric": metric,
                    "median": statistics.median(values),
                    "min": min(values),
                    "max": max(values),
                    "turns": len(values),
                }
                goals = [g for g in self.goals if (g.ours, g.metric) == (side, metric)]
                yield from (row | self._judge(goal, row["median"]) for goal in goals)
                if not goals:
                    yield row

    def _judge(self, goal: Goal, ours: float) -> dict[str, Any]:
        theirs = self.median(goal.theirs, goal.metric)
        verdict = {"goal": goal.describe(), "reached": goal.is_reached(ours, theirs)}
        if theirs:
            verdict["ratio"] = ours / theirs
        return verdict

    def as_json(self) -> dict[str, Any]:
        """Return the figures as a dict that JSON can hold."""
        return {
            "title": self.title,
            "rows": list(self.iter_rows()),
            "values": self.turns,
            "errors": self.errors,
            "disturbed_turns": self.disturbed,
            "load": self.load,
        }

    def format_table(self) -> str:
        """Return the figures as a Markdown table."""
        lines = [
            f"### {self.title}",
            "",
            "| side | what | median | min | max | ratio | goal | |",
            "| --- | --- | ---: | ---: | ---: | ---: | --- | --- |",
        ]
        for row in self.iter_rows():
            ratio = f"{row['ratio']:.2f}" if "ratio" in row else ""
            reached = {True: "reached", False: "**missed**", None: ""}[row.get("reached")]
            numbers = " | ".join(format_number(row[key]) for key in ("median", "min", "max"))
            line = f"| {row['side']} | {row['metric']} | {numbers} | {ratio} "
            lines.append(line + f"| {row.get('goal', '')} | {reached} |")
        for side, errors in self.errors.items():
            lines += [f"- {side} failed: {error}" for error in errors]
        if self.disturbed:
            lines.append(
                f"- {self.disturbed} turns began while the machine was busy; "
                f"load before turns {min(self.load):.1f} to {max(self.load):.1f}"
            )
        return "\n".join(lines)


def format_number(value: float) -> str:
    if value >= 1000:
        return f"{value:,.0f}"
    if value < 100:
        return f"{value:.3g}"
    return f"{value:.0f}"


def take_turns(
    title: str, sides: Sequence[Side], turns: int, goals: Sequence[Goal] = ()
) -> Figures:
    """Run every side `turns` times, alternately.

    A turn that fails is noted and does not end the others.
    """
    figures = Figures(title, goals)
    if not sides:
        return figures
    for turn in range(turns):
        shift = turn % len(sides)
        for side in [*sides[shift:], *sides[:shift]]:
            figures.disturbed += not wait_until_quiet()
            figures.load.append(os.getloadavg()[0])
            print(f"  {title}: turn {turn + 1}/{turns}, {side.name}", file=sys.stderr)
            try:
                metrics = side.run()
            except Exception as error:
                figures.errors.setdefault(side.name, []).append(f"{type(error).__name__}: {error}")
                continue
            for metric, value in metrics.items():
                figures.turns.setdefault(side.name, {}).setdefault(metric, []).append(value)
    order = [side.name for side in sides]
    figures.turns = {name: figures.turns[name] for name in order if name in figures.turns}
    return figures


def wait_until_quiet(limit_s: float = 10.0, busy: float = 0.15) -> bool:
    """Wait up to `limit_s` for half a second in which processor use is below `busy`."""
    until = time.monotonic() + limit_s
    while True:
        if psutil.cpu_percent(interval=0.5) / 100 < busy:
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


def run_programs(
    module: str, servers: Sequence[str], caller: str, env: Mapping[str, str] | None = None
) -> Any:
    """Run bare processes, each as `python -m module ARGUMENTS DIRECTORY`, and return their figures.

    The servers start first, and the caller once all of them are up. All end by themselves. `env`
    adds to their environment.
    """
    with make_workdir() as cwd, contextlib.ExitStack() as stack:

        def start(arguments: str) -> subprocess.Popen[bytes]:
            argv = [sys.executable, "-m", module, *arguments.split(), str(cwd)]
            return stack.enter_context(
                start_process_tree(argv, cwd=cwd, env=make_environment(**env or {}))
            )

        running = [start(arguments) for arguments in servers]
        for server in running:
            wait_for((cwd / f"up-{server.pid}").exists, server, cwd)
        wait_for_exit(start(caller), cwd, 90)
        for server in running:
            wait_for_exit(server, cwd, 10)
        return read_figures(cwd)


def run_tcp_peers(kind: str) -> Any:
    """Run one turn of `bench.tcp_peers`, in the environment that the launcher gives workers."""
    env = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
    return run_programs("bench.tcp_peers", [f"serve {kind}"], f"call {kind}", env)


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
    """Parse the options that every measurement has.

    In the result, `turns` follows from `--turns` or `--quick`, and `parts` lists the parts to run,
    which are all of them if none was named.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--quick", action="store_true", help=f"{quick} turns instead of {turns}")
    parser.add_argument("--turns", type=int, default=None, help="turns of every side")
    parser.add_argument("--scale", type=float, default=1.0, help="repeat so many times as often")
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    parser.add_argument("--without-ours", action="store_true", help="only the sides compared with")
    if parts:
        parser.add_argument("parts", nargs="*", help=f"of {', '.join(parts)}; default: all")
    options = parser.parse_args()
    unknown = set(getattr(options, "parts", ())) - set(parts)
    if unknown:
        parser.error(f"no part {', '.join(unknown)}; there are {', '.join(parts)}")
    options.parts = getattr(options, "parts", None) or list(parts)
    # A measurement that is asked to end leaves no processes: the turns clean up behind themselves.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    if not options.turns:
        options.turns = quick if options.quick else turns
    os.environ["BENCH_SCALE"] = str(options.scale)
    return options


def report(figures: Sequence[Figures], *, as_json: bool) -> int:
    """Print all figures. Return 1 if a turn failed or a goal was missed, else 0."""
    if as_json:
        print(json.dumps([comparison.as_json() for comparison in figures], indent=1))
    else:
        print("\n\n".join(comparison.format_table() for comparison in figures))
    for comparison in figures:
        missed = any(row.get("reached") is False for row in comparison.iter_rows())
        if missed or comparison.errors:
            return 1
    return 0
