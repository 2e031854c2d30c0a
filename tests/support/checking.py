"""Helps to run `peer-runtime check` and to read its report."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support.gpus import SOURCES, standin_env

CHECK = [sys.executable, "-m", "runtime", "check"]
PATIENT = ["--connect-timeout=200", "--step-timeout=200"]
"""For a loaded machine, where no step is meant to hang."""


def faulty_env(gpus, hosts):
    """Return the variables that give each host stand-in GPUs, and some hosts a fault.

    `hosts` maps a host name to any of: "env", variables of that host alone; "all_reduce", which is
    "hang", "crash" or "wrong"; "between_hosts", to break that all-reduce and not the host's own;
    "cpu_build", for a torch that cannot use the host's GPUs.
    """
    env = standin_env(gpus)
    folder = Path(__file__).resolve().parent / "faulty_hosts"
    faults = {"hosts": hosts, "standin": str(SOURCES / "sitecustomize.py")}
    return env | {
        "PYTHONPATH": f"{folder}{os.pathsep}{env['PYTHONPATH']}",
        "PYTHON_HOST_FAULTS": json.dumps(faults),
    }


def check_here(home, *words, env=None):
    """Run the check on this machine, with `home` as the home and the working directory."""
    return subprocess.run(
        [*CHECK, *words],
        env=os.environ | {"HOME": str(home)} | (env or {}),
        cwd=home,
        capture_output=True,
        text=True,
    )


class Report:
    """The output of `check --json`."""

    def __init__(self, done):
        assert done.stdout, done.stderr
        self.code = done.returncode
        self.data = json.loads(done.stdout)

    def line(self, check, host="localhost"):
        """Return the one finding of a check on a host, as "status: text"."""
        (finding,) = [
            finding
            for finding in self.data["findings"]
            if finding["check"] == check and finding["host"] == host
        ]
        return f"{finding['status']}: {finding['text']}"

    def failures(self):
        """Return the text of each failure by check and host. Each must say what to do."""
        failed = [finding for finding in self.data["findings"] if finding["status"] == "failed"]
        assert all(finding["advice"] for finding in failed)
        return {(finding["check"], finding["host"]): finding["text"] for finding in failed}
