"""Record the looks at a running job, so that its verdict can be tested without any waiting.

    python -m tests.hangs.evidence NAME --kind stall --worker default-1 --line train.py:12

Run this once the job has stood still for its limit. It writes `recorded/NAME.json`, and exits with
1 if the verdict on that is not the expected one. `tests/unit/diagnosis/test_recorded_jobs.py`
replays all these files. Those of jobs that went on after a pause are named `healthy_*`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
from pathlib import Path
from typing import get_args

import msgspec
from msgspec.structs import replace

from runtime.base.user_program.program import PACKAGE_FOLDER
from runtime.diagnosis.conclusions import conclude
from runtime.diagnosis.look_packing import PackedLook, pack_look, unpack_look
from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.screens import format_verdict
from runtime.diagnosis.stack_clues import format_place
from runtime.diagnosis.stall_notices import select_loudest
from runtime.diagnosis.stalls import StallTracker
from runtime.diagnosis.verdicts import DEADLOCK_KINDS, Verdict, VerdictKind
from runtime.diagnosis.wait_graph import list_waits

RECORDED_FOLDER = Path(__file__).with_name("recorded")
_LOOK_COUNT = 3


class Expectation(msgspec.Struct):
    """The right verdict on a job."""

    kind: VerdictKind
    workers: list[str]
    """The workers that are to be named. A deadlock may name its other members as well."""
    line: str
    """A place such as "train.py:12" at which one of them stands or has raised, or else ""."""


class Evidence(msgspec.Struct):
    """Some looks at one job, with the right verdict."""

    expected: Expectation
    timeout_s: float | None
    """The job's `--hang-timeout`."""
    looks: list[JobLook]
    """The looks without their workers."""
    worker_counts: list[int]
    workers: PackedLook
    """The workers of all looks in turn, so that equal stacks are stored once."""
    program: str = ""
    """One sentence on what the program does."""
    source: str = ""
    """The URL of the public report from which it was rebuilt. A healthy job has only its setting
    from there.
    """

    def list_looks(self) -> list[JobLook]:
        workers = iter(unpack_look(self.workers).workers)
        return [
            replace(look, workers=[next(workers) for _ in range(count)])
            for look, count in zip(self.looks, self.worker_counts, strict=True)
        ]


def read_evidence(path: Path) -> Evidence:
    return msgspec.json.decode(path.read_bytes(), type=Evidence)


def replay(evidence: Evidence) -> Verdict:
    """Return the verdict that the monitor would have made of the looks."""
    looks = evidence.list_looks()
    tracker = StallTracker(evidence.timeout_s)
    for now, look in enumerate(looks):
        tracker.update([worker.activity for worker in look.workers], look.roles, now)
        stalled_roles = [stall.role for stall in tracker.list_stalls()]
        tracker.excuse_waiting_roles(stalled_roles, list_waits(look), look.exited)
    return conclude(looks, select_loudest(tracker.list_stalls()))


def list_mistakes(verdict: Verdict, expected: Expectation) -> list[str]:
    """Return what is wrong with a verdict, and with its text on the screen."""
    mistakes = []
    if verdict.verdict != expected.kind:
        mistakes.append(f"the verdict is {verdict.verdict}")
    named = {culprit.worker for culprit in verdict.culprits}
    if verdict.verdict in DEADLOCK_KINDS:
        named &= set(expected.workers)
    if named != set(expected.workers):
        mistakes.append(f"it names {[culprit.worker for culprit in verdict.culprits]}")

    places = [format_place(frame) for culprit in verdict.culprits for frame in culprit.frames]
    is_known = expected.line in places or any(expected.line in note for note in verdict.notes)
    is_shown = is_known and expected.line in format_verdict(verdict, "job")
    if expected.line and not is_shown:
        mistakes.append(f"it does not show {expected.line}")
    return mistakes


def hide_machine(text: str, hosts: list[str]) -> str:
    """Replace the folders and the host names in the JSON of some evidence, and round its times."""

    def replace_path(match: re.Match[str]) -> str:
        path = match[0]
        if path.startswith(PACKAGE_FOLDER):
            return f"/lib/runtime/{os.path.relpath(path, PACKAGE_FOLDER)}"
        library = re.match(r".*/python3\.\d+/(.*)", path)
        return f"/lib/{library[1]}" if library else f"/job/{os.path.basename(path)}"

    text = re.sub(r"""(?<=[ "'])/[\w.+-]+(?:/[\w.+-]+)+""", replace_path, text)
    for number, host in enumerate(hosts):
        text = text.replace(f'"{host}"', f'"h{number}"')
    return re.sub(r"(?<=:)(\d+\.\d\d)\d+(?=[,}])", r"\1", text)


async def take_looks(job_name: str | None) -> list[JobLook]:
    """Look at a job as its monitor does."""
    from runtime.launcher.admin import job_client  # A replay needs no launcher.

    job = await job_client.find_job(job_name)
    looks = []
    for number in range(_LOOK_COUNT):
        await asyncio.sleep(1 if number else 0)
        looks.append(await job_client.fetch_look(job, children=number > 0))
    return looks


def write_evidence(
    path: Path, looks: list[JobLook], expected: Expectation, timeout_s: float | None
) -> None:
    workers = [worker for look in looks for worker in look.workers]
    evidence = Evidence(
        expected,
        timeout_s,
        looks=[replace(look, workers=[]) for look in looks],
        worker_counts=[len(look.workers) for look in looks],
        workers=pack_look(JobLook(workers)),
    )
    hosts = sorted({worker.activity.host for worker in workers})
    path.write_text(hide_machine(msgspec.json.encode(evidence).decode(), hosts) + "\n")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.hangs.evidence", description=__doc__)
    parser.add_argument("name", help="the name of the file, without .json")
    parser.add_argument("--job", help="the job's id or name; by default the one that runs")
    parser.add_argument("--hang-timeout", type=float, help="the limit to replay it with")
    parser.add_argument("--kind", required=True, choices=get_args(VerdictKind))
    parser.add_argument("--worker", action="append", default=[], help="one that is to be named")
    parser.add_argument("--line", default="", help="its place, as in train.py:12")
    options = parser.parse_args()

    expected = Expectation(options.kind, options.worker, options.line)
    path = RECORDED_FOLDER / f"{options.name}.json"
    write_evidence(path, asyncio.run(take_looks(options.job)), expected, options.hang_timeout)
    verdict = replay(read_evidence(path))
    mistakes = list_mistakes(verdict, expected)
    print(format_verdict(verdict, options.name))
    print("; ".join(mistakes) or "right")
    return int(bool(mistakes))


if __name__ == "__main__":
    sys.exit(main())
