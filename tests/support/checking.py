"""Helps to run `peer-runtime check` and to read its report."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support import posed_gpus
from tests.support.gpus import SOURCES, standin_env

CHECK = [sys.executable, "-m", "runtime", "check"]
PATIENT = ["--connect-timeout=200", "--step-timeout=200"]
"""For a loaded machine, where no step is meant to hang."""
WIDE = {"COLUMNS": "200"}
"""pytest-xdist sets 80 columns, at which the table would break the phrases that tests look for."""


def limit_group(seconds):
    """Return the flags that shorten only the wait for a process group."""
    return ["-x", f"RUNTIME_PROCESS_GROUP_START_TIMEOUT_S={seconds}"]


def faulty_env(gpus, hosts):
    """Return the variables that give each host stand-in GPUs, and some hosts a fault.

    `hosts` maps a host name to any of: "env", variables of that host alone; "all_reduce", which is
    "hang", "crash" or "wrong"; "between_hosts", to break that all-reduce and not the host's own;
    "cpu_build", for a torch that cannot use the host's GPUs; "store_hangs", for ranks that never
    meet; "late_copy", for a queued copy that reads a GPU tensor after it has been overwritten;
    "wrong_weights", for a sender that publishes one wrong value.

    With no GPUs, the stand-in is not loaded.
    """
    env = standin_env(gpus) if gpus else {"CUDA_VISIBLE_DEVICES": ""}
    folder = Path(__file__).resolve().parent / "faulty_hosts"
    faults = {"hosts": hosts}
    # Python runs only the first `sitecustomize` on its path, so ours must run the stand-in's.
    if gpus and "PYTHON_STANDIN_GPUS" in os.environ | env:
        faults["standin"] = str(SOURCES / "sitecustomize.py")
    elif posed_gpus.COUNT_VARIABLE in env:
        faults["standin"] = str(posed_gpus.HERE / "sitecustomize.py")
    inherited = env.get("PYTHONPATH") or os.environ.get("PYTHONPATH")
    return env | {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), inherited])),
        "PYTHON_HOST_FAULTS": json.dumps(faults),
        **WIDE,
    }


def check_here(home, *words, env=None):
    """Run the check on this machine, with `home` as the home and the working directory."""
    return subprocess.run(
        [*CHECK, *words],
        env=os.environ | {"HOME": str(home)} | WIDE | (env or {}),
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
