"""Run the GPU tests, the check and two benchmarks on real GPUs, and write one report.

    python -m tests.gpu.report [--output FILE] [--tiny]

A step that fails or hangs does not end the others. The exit code is 1 if any has failed. At the end
it prints a short form of the report, to paste into a bug report.
"""

import argparse
import importlib.util
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple, TextIO

import pytest

from tests.support.gpus import ROOT, choose_gpu_count, use_real_gpus

# After Ctrl-C, pytest and the launcher end their processes and print what they know.
INTERRUPT_GRACE_S = 60
# With these, the short form stays below the 65,536 characters that GitHub allows in an issue.
PASTED_LINES = 50
PASTED_COLUMNS = 200


class ReportStep(NamedTuple):
    title: str
    arguments: list[str]
    """The arguments of Python."""
    limit_minutes: float


def list_steps(tiny: bool) -> list[ReportStep]:
    weights = ["--turns=1", "--scale=0.01"] if tiny else ["--quick"]
    checkpoint = ["--turns=1", "--mib=4", "--tensors=4"] if tiny else []
    steps = [
        ReportStep("Versions", ["-m", "tests.gpu.versions"], 5),
        ReportStep("Check", ["-m", "runtime", "check"], 15),
        ReportStep("Tests", ["-m", "pytest", "tests/gpu", "--real-gpus", "-v"], 90),
        ReportStep("Weights", ["-m", "bench.weights", "gloo", "reshard", "same", *weights], 45),
        ReportStep("Checkpoints", ["-m", "bench.checkpoint", *checkpoint], 30),
    ]
    if importlib.util.find_spec("vllm") and choose_gpu_count(2, fallback=1) == 2:
        launch = ["-m", "runtime", "launch", "--nproc-per-node=2"]
        program = "tests/by_hand/vllm_slices/check_engine.py"
        steps.append(ReportStep("Sharded updates of vLLM", [*launch, program], 20))
    return steps


def write_report(steps: list[ReportStep], path: Path) -> bool:
    """Run all steps, print the short form, and return whether all have passed."""
    outcomes = {}
    excerpts = []
    # The steps write to the file themselves, so it keeps their output if this program is killed.
    with path.open("w", buffering=1) as report:
        report.write("# peer-runtime on real GPUs\n")
        for step in steps:
            command = shlex.join(["python", *step.arguments])
            print(f"{step.title}: {command}", flush=True)
            report.write(f"\n## {step.title}\n\n```console\n$ {command}\n")
            began = time.monotonic()
            output_start = report.tell()
            outcome = run_step(step, report)
            outcomes[step.title] = outcome
            ending = f"{step.title}: {outcome} after {time.monotonic() - began:.0f} s"
            print(ending, flush=True)
            excerpts.append(f"{ending}\n\n```text\n{read_last_lines(path, output_start)}\n```")
            report.write(f"```\n\n{ending}\n")

        report.write("\n## Summary\n\n")
        for title, outcome in outcomes.items():
            report.write(f"- {title}: {outcome}\n")
    print("\nPaste the following into a bug report. It contains host names and paths.\n")
    print("# peer-runtime on real GPUs", *excerpts, sep="\n\n", end="\n\n")
    return all(outcome == "passed" for outcome in outcomes.values())


def read_last_lines(path: Path, start: int) -> str:
    """Return the end of a step's output, which has its results or its failures."""
    lines = path.read_bytes()[start:].decode(errors="replace").splitlines()
    return "\n".join(line[:PASTED_COLUMNS] for line in lines[-PASTED_LINES:])


def run_step(step: ReportStep, report: TextIO) -> str:
    """Run a step with its output in the report, and return how it has ended."""
    # A process that has used a GPU takes longer to end than the tests' guard waits by default.
    env = {"RUNTIME_TEST_GRACE_S": "30", "COLUMNS": "160", "PYTHONUNBUFFERED": "1"} | os.environ
    process = subprocess.Popen(
        [sys.executable, *step.arguments],
        cwd=ROOT,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=report,
        stderr=report,
    )
    try:
        code = process.wait(step.limit_minutes * 60)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(INTERRUPT_GRACE_S)
        except subprocess.TimeoutExpired:
            # Do not wait again: a process that hangs in the driver may never end.
            process.kill()
        return "FAILED at its time limit"
    return "passed" if code == 0 else f"FAILED with exit code {code}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "gpu-report.md")
    parser.add_argument("--tiny", action="store_true", help="only see that the benchmarks work")
    options = parser.parse_args()
    try:
        # Without a GPU, the check and the benchmarks would pass on the CPU.
        use_real_gpus()
    except pytest.UsageError as error:
        parser.exit(2, f"{error}\n")

    options.output.parent.mkdir(parents=True, exist_ok=True)
    print(f"The report grows in {options.output}", flush=True)
    has_passed = write_report(list_steps(options.tiny), options.output)
    print(f"The whole report is in {options.output}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
