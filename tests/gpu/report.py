"""Run the check, the GPU tests and the benchmarks on real GPUs, and write one report.

    python -m tests.gpu.report [--output FILE] [--time-limit SECONDS] [--tiny] [STEP ...]

One GPU is enough. A step that fails or hangs does not end the others. The exit code is 1 if any has
failed. At the end it prints a short form of the report, to paste into a bug report.
"""

import argparse
import importlib.util
import os
import shlex
import signal
import subprocess
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TextIO

import pytest

from tests.support import processes
from tests.support.gpus import ROOT, list_real_gpus, use_real_gpus

DEFAULT_TIME_LIMIT_S = 570
# After Ctrl-C, pytest and the launcher end their processes and print what they know.
INTERRUPT_GRACE_S = 8
# Each test starts several processes, and all of them take turns on the GPU. With more tests at
# once, NCCL's kernels spin while their partners wait for a turn, and tests run out of time.
MAX_TEST_PROCESSES = 6
# With these, the short form stays below the 65,536 characters that GitHub allows in an issue.
PASTED_LINES = 45
PASTED_COLUMNS = 200


class ReportStep(NamedTuple):
    name: str
    arguments: list[str]
    """The arguments of Python."""
    planned_s: float
    """What the step may take on one GPU and 16 cores. The steps share the time in this ratio."""


def list_steps(tiny: bool) -> list[ReportStep]:
    core_count = len(os.sched_getaffinity(0))
    process_count = min(max(core_count // 2, 1), MAX_TEST_PROCESSES)
    tests = ["tests/gpu", "--real-gpus", "--verbose", "--tb=short", "-rsfE"]
    parallel = [f"--numprocesses={process_count}", "--dist=loadgroup"]
    starts = ["trainer", "--turns=1"]
    saves = ["--only", "first_wait", "later_wait", "overlapped_wait", "durable", "restore"]
    state_size = ["--mib=8", "--tensors=4"] if tiny else ["--mib=1536"]
    weights = ["ipc", "--turns=1"]
    copies = ["copies", "--turns=1"]
    if tiny:
        copies.append("--scale=0.01")
        starts.append("--scale=0.25")
        weights.append("--scale=0.01")
    steps = [
        ReportStep("versions", ["-m", "tests.gpu.versions"], 25),
        ReportStep("check", ["-m", "runtime", "check"], 55),
        ReportStep("tests", ["-m", "pytest", *tests, *parallel], 250),
        ReportStep("starts", ["-m", "bench.launch", *starts], 70),
        ReportStep("checkpoints", ["-m", "bench.checkpoint", "--turns=1", *state_size, *saves], 70),
        ReportStep("weights", ["-m", "bench.weights", *weights], 50),
        ReportStep("copies", ["-m", "bench.weights", *copies], 50),
    ]
    if importlib.util.find_spec("vllm") and len(list_real_gpus()) >= 2:
        launch = ["-m", "runtime", "launch", "--nproc-per-node=2"]
        program = "tests/by_hand/vllm_slices/check_engine.py"
        steps.append(ReportStep("vllm", [*launch, program], 300))
    return steps


def write_report(steps: list[ReportStep], path: Path, deadline: float) -> bool:
    """Run all steps before `deadline`, print the short form, and return whether all have passed."""
    outcomes = {}
    excerpts = []
    # The steps write to the file themselves, so it keeps their output if this program is killed.
    with path.open("w", buffering=1) as report:
        report.write("# peer-runtime on real GPUs\n")
        for number, step in enumerate(steps):
            command = shlex.join(["python", *step.arguments])
            limit_s = compute_limit(step, steps[number + 1 :], deadline - time.monotonic())
            print(f"{step.name}, for at most {limit_s:.0f} s: {command}", flush=True)
            report.write(f"\n## {step.name}\n\n```console\n$ {command}\n")
            began = time.monotonic()
            output_start = report.tell()
            outcome = run_step(step, report, limit_s)
            outcomes[step.name] = outcome
            ending = f"{step.name}: {outcome} after {time.monotonic() - began:.0f} s"
            print(ending, flush=True)
            excerpts.append(f"{ending}\n\n```text\n{read_last_lines(path, output_start)}\n```")
            report.write(f"```\n\n{ending}\n")

        summary = "".join(f"- {name}: {outcome}\n" for name, outcome in outcomes.items())
        report.write(f"\n## Summary\n\n{summary}")
    print("\nPaste the following into a bug report. It contains host names and paths.\n")
    print("# peer-runtime on real GPUs", *excerpts, summary, sep="\n\n")
    return all(outcome == "passed" for outcome in outcomes.values())


def compute_limit(step: ReportStep, later_steps: list[ReportStep], left_s: float) -> float:
    """Return a step's share of the time that is left, so that a hang costs no later step."""
    later_s = sum(later.planned_s for later in later_steps)
    return left_s * step.planned_s / (step.planned_s + later_s)


def read_last_lines(path: Path, start: int) -> str:
    """Return the end of a step's output, which has its results or its failures."""
    lines = path.read_bytes()[start:].decode(errors="replace").splitlines()
    return "\n".join(line[:PASTED_COLUMNS] for line in lines[-PASTED_LINES:])


def run_step(step: ReportStep, report: TextIO, limit_s: float) -> str:
    """Run a step with its output in the report, and return how it has ended."""
    # A process that has used a GPU takes longer to end than the tests' guard waits by default.
    defaults = {"RUNTIME_TEST_GRACE_S": "30", "COLUMNS": "160", "PYTHONUNBUFFERED": "1"}
    marker = uuid.uuid4().hex
    process = subprocess.Popen(
        [sys.executable, *step.arguments],
        cwd=ROOT,
        env=defaults | os.environ | {"TEST_REPORT_STEP": marker},
        stdin=subprocess.DEVNULL,
        stdout=report,
        stderr=report,
    )
    try:
        code = process.wait(limit_s)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(INTERRUPT_GRACE_S)
        return "FAILED at its time limit"
    finally:
        kill_leftovers(marker)
    return "passed" if code == 0 else f"FAILED with exit code {code}"


def kill_leftovers(marker: str) -> None:
    """Kill what a step has left running, since that would slow the benchmarks down."""
    # Do not wait for these processes. One that hangs in the driver may never end.
    for process in processes.with_marker(marker):
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)


def main() -> int:
    began = time.monotonic()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help="run only these steps")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "gpu-report.md")
    parser.add_argument(
        "--time-limit",
        type=float,
        default=DEFAULT_TIME_LIMIT_S,
        metavar="SECONDS",
        help="the time that all steps share (default: %(default)s)",
    )
    parser.add_argument("--tiny", action="store_true", help="only see that the benchmarks work")
    options = parser.parse_args()
    try:
        # Without a GPU, the check and the benchmarks would pass on the CPU.
        use_real_gpus()
    except pytest.UsageError as error:
        parser.exit(2, f"{error}\n")

    steps_by_name = {step.name: step for step in list_steps(options.tiny)}
    for name in options.steps:
        if name not in steps_by_name:
            parser.error(f"there is no step {name!r}. Choose from {', '.join(steps_by_name)}")
    steps = [steps_by_name[name] for name in options.steps or steps_by_name]

    options.output.parent.mkdir(parents=True, exist_ok=True)
    print(f"The report grows in {options.output}", flush=True)
    deadline = began + options.time_limit - INTERRUPT_GRACE_S
    has_passed = write_report(steps, options.output, deadline)
    print(f"The whole report is in {options.output}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
