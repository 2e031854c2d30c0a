"""Find the Python that stands for a worker whose program is a shell script or another command.

`worker/wrapped.py` gives a watcher to each Python that the program starts. The agent looks at the
one that runs collectives, or else at the youngest.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace

from runtime.agent.inspection.inspected import InspectedWorker
from runtime.processes import proctable
from runtime.processes.jobdir import locate_worker_file
from runtime.status.pulse import read_pulse

UNWATCHED_AFTER_S = 20.0
"""How long a program may prepare before the user is told that it runs no watched Python."""
_RUN_ID_VARIABLE = "TORCHELASTIC_RUN_ID"


def explain_unwatched(worker: InspectedWorker) -> str:
    """Say why a hang of the worker's program would not be noticed, or return "" if it would."""
    name = worker.spec.info.name
    if _has_started_torchrun(worker):
        return (
            f"{name} starts its ranks through torch's torchrun, so a hang of them would not be "
            "noticed. Launch the training script itself, or put the folder of "
            "`peer-runtime torchrun-path` first on the PATH"
        )
    if find_watched_python(worker) is worker:
        return (
            f"{name} runs no Python that can be watched so far, so a hang of it would not be "
            "noticed. That needs Python 3.12 or newer, without -I, -E or -S, and a script that "
            "extends $PYTHONPATH. If the script has a default or a test for that variable, set it "
            "before the launch"
        )
    return ""


def _has_started_torchrun(worker: InspectedWorker) -> bool:
    """Return whether a descendant of the worker is a rank of another run."""
    own_run_id = worker.spec.env.get(_RUN_ID_VARIABLE)
    for descendant in proctable.list_descendants(worker.pid):
        run_id = proctable.read_start_variable(descendant.pid, _RUN_ID_VARIABLE)
        if run_id not in (None, own_run_id):
            return True
    return False


def find_watched_python(worker: InspectedWorker) -> InspectedWorker:
    """Return `worker` with the pid and the watcher of its Python, or as it is if it has none.

    Of several, take the one that runs collectives, or else the last to start: a script starts its
    helpers in the background first.
    """
    if worker.spec.entry.form != "program":
        return worker
    folder = locate_worker_file(worker.spec.address, "py")
    pythons = []
    with suppress(OSError):
        for name in os.listdir(folder):
            if name.isdecimal() and _is_locked(f"{folder}/{name}"):
                spec = replace(worker.spec, address=f"ipc://{folder}/{name}")
                pythons.append(worker._replace(spec=spec, pid=int(name)))
    return max(pythons, key=_rate_python, default=worker)


def _rate_python(python: InspectedWorker) -> tuple[bool, int]:
    pulse = read_pulse(python.spec)
    uses_job = pulse is not None and (pulse.collectives_done > 0 or pulse.is_waiting)
    return uses_job, python.pid


def _is_locked(path: str) -> bool:
    try:
        with open(path, "r+b") as file:
            os.lockf(file.fileno(), os.F_TEST, 0)
    except (PermissionError, BlockingIOError):
        return True
    except FileNotFoundError:
        pass  # The Python process that had the file has just ended.
    return False
