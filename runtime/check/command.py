"""Run `peer-runtime check`: read its options, print a table or a report, and set the exit code."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from runtime.check import table
from runtime.check.flags import read_launch_options
from runtime.check.judging import has_failed, judge
from runtime.check.records import Finding, Survey
from runtime.check.survey import Surveyor
from runtime.commands.commands import print_line, print_notice
from runtime.config import read_config
from runtime.errors import ConfigError
from runtime.launcher import slurm
from runtime.launcher.facts import gather_facts
from runtime.plan.plan import LaunchKind
from runtime.storage.paths import is_url, resolve_address

_EXIT_FAILED = 1
_EXIT_USAGE = 2
_REPORT_FORMAT = 1
_MAX_TABLE_WIDTH = 120


def run(arguments: argparse.Namespace) -> int:
    """Check the hosts that the arguments name, print the result, and return the exit code."""
    try:
        surveyor = _make_surveyor(arguments)
    except ConfigError as error:
        for line in str(error).splitlines():
            print_notice(f"error: {line}")
        return _EXIT_USAGE
    if surveyor is None:
        return 0

    began = time.monotonic()
    stopped_by = asyncio.run(_survey_until_signal(surveyor))
    seconds = time.monotonic() - began

    findings = judge(surveyor.survey)
    if stopped_by is not None:
        summary = f"stopped by {stopped_by.name}"
        code = 128 + stopped_by
    else:
        summary = table.summarize(findings)
        code = _EXIT_FAILED if has_failed(findings) else 0

    if arguments.json:
        report = _make_report(surveyor.survey, findings, summary, code, seconds)
        print_line(json.dumps(report, indent=2))
    else:
        width = min(shutil.get_terminal_size((_MAX_TABLE_WIDTH, 0)).columns, _MAX_TABLE_WIDTH)
        print_line(f"{table.render(findings, width)}\n{summary} ({seconds:.0f} s)")
    return code


def _make_surveyor(arguments: argparse.Namespace) -> Surveyor | None:
    """Read the options. Return None in a task of `srun` that leaves the check to the first one."""
    options = read_launch_options(arguments, os.environ)
    facts = gather_facts(options)
    if facts.launch_kind is LaunchKind.SUBMISSION:
        raise ConfigError("--launcher slurm: run the check inside an allocation (salloc, sbatch)")
    if slurm.is_follower(options, facts):
        return None
    if is_url(arguments.storage):
        # Resolve the address only to refuse an unsupported kind of storage before any host is
        # contacted.
        resolve_address(arguments.storage, None, read_config().storage, None, None)
    return Surveyor(options, facts, arguments.step_timeout, print_notice, arguments.storage)


async def _survey_until_signal(surveyor: Surveyor) -> signal.Signals | None:
    """Run the survey. If a signal comes first, end all jobs and return that signal."""
    loop = asyncio.get_running_loop()
    received: list[signal.Signals] = []
    async with asyncio.TaskGroup() as group:
        task = group.create_task(surveyor.run())

        def stop(number: signal.Signals) -> None:
            # A second signal must not interrupt the cleaning up, which takes a bounded time.
            if not received:
                received.append(number)
                task.cancel()

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop, number)
    return received[0] if received else None


def _make_report(
    survey: Survey, findings: Sequence[Finding], summary: str, code: int, seconds: float
) -> dict[str, Any]:
    """Return the report that `--json` prints."""
    return {
        "format": _REPORT_FORMAT,
        "version": sys.modules["runtime"].__version__,
        "passed": code == 0,
        "summary": summary,
        "seconds": round(seconds, 1),
        "findings": [asdict(finding) for finding in findings],
        "survey": asdict(survey),
    }
