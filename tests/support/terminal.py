"""A terminal in which a test types commands, and a job for those commands to look at."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

from tests.support.job import ROOT, Job

STEPS = """
import os, sys, time
from runtime import current_worker
current_worker().report(step=7)
print("begins", os.environ["RANK"], flush=True)
print("warns", file=sys.stderr, flush=True)
while not os.path.exists("enough"):
    time.sleep(0.02)
print("ends", os.environ["RANK"], flush=True)
sys.exit(int(os.environ.get("CODE", "0")))
"""


class Terminal:
    """Where the user types `python -m runtime …`."""

    def __init__(self, job: Job) -> None:
        self.env = {**os.environ, "PYTHONPATH": str(ROOT), "HOME": str(job.home)}
        self.env["RUNTIME_TMPDIR"] = str(job.runtime_dir)

    def start(self, *words: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [sys.executable, "-m", "runtime", *words],
            env=self.env,
            stdout=pipe,
            stderr=pipe,
            text=True,
        )

    def run(self, *words: str, timeout: float = 20.0) -> tuple[int, str, str]:
        """Exit code, what came out, and what was said."""
        process = self.start(*words)
        out, err = process.communicate(timeout=timeout)
        return process.returncode, out, err

    def json(self, *words: str) -> Any:
        code, out, err = self.run(*words, "--json")
        assert code == 0, err
        return json.loads(out)
