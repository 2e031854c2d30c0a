"""Run the programs that check an example, and find and kill its workers."""

import os
import runpy
import signal
from pathlib import Path
from unittest import mock

import psutil

PROGRAMS = Path(__file__).with_name("smollm_grpo_programs")
# Otherwise each of the four workers would import these, which takes longer than its work.
INSTALLED_PRELOAD = "transformers.models.llama.modeling_llama"


def run_program(name, *arguments):
    """Run a program in this process, which imports transformers only once. Return its globals."""
    argv = [name, *map(str, arguments)]
    # The thread of tqdm's monitor would outlive the test.
    with mock.patch("sys.argv", argv), mock.patch("tqdm.tqdm.monitor_interval", 0):
        return runpy.run_path(str(PROGRAMS / name))


def find_worker(job, name):
    """Return the pid of the worker whose process title has this name."""
    for process in job.processes():
        if f"worker {name} " in " ".join(psutil.Process(process.pid).cmdline()):
            return process.pid
    raise AssertionError(f"{name} does not run{job.describe()}")


def kill_worker(job, name):
    os.kill(find_worker(job, name), signal.SIGKILL)
