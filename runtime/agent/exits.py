"""What is known about a worker's end beside its exit status: its own report, and the kernel's."""

from __future__ import annotations

import json
import logging
import os
import re
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from runtime.control.failures import Death
from runtime.plan.worker_spec import WorkerSpec

logger = logging.getLogger(__name__)

_PF_EXITING = 0x4
"""Among the kernel's flags of a process, which are the 9th field of /proc/PID/stat."""


def wall_clock() -> float:
    """Return the seconds since the epoch, by this host's clock."""
    return datetime.now(UTC).timestamp()


def is_exiting(pid: int) -> bool:
    """Tell whether the kernel is already ending a process.

    That takes long for a large one, and others can see its connections close before it is gone.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return True
    after_name = stat.rpartition(b")")[2].split()
    return bool(int(after_name[6]) & _PF_EXITING)


def with_error_file(death: Death, path: str) -> Death:
    """`death` with the time, error and step of torchelastic's error file, if there is one that can be read."""
    try:
        with open(path, "rb") as file:
            record = json.load(file)
            modified = os.fstat(file.fileno()).st_mtime
        message = record["message"]
        if isinstance(message, str):
            message = {"message": message}
        extra = message.get("extraInfo") or {}
        error: dict[str, Any] = {
            "type": str(record.get("type", "")),
            "message": str(message.get("message", "")),
            "traceback": str(extra.get("py_callstack", "")),
        }
        error |= {"final": True} if record.get("final") else {}
        step = record.get("step")
        death = replace(death, error=error, step=step if isinstance(step, int) else None)
        if "monotonic" in record:
            return _backdate(death, float(record["monotonic"]))
        if "timestamp" in extra:
            return _backdate(death, _estimate_moment(float(extra["timestamp"]), modified))
        return death
    except FileNotFoundError:
        return death
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as problem:
        logger.warning("cannot read %s: %s", path, problem)
        return death


def _estimate_moment(timestamp: float, modified: float) -> float:
    """Return when torchelastic's `record` wrote an error file, by the monotonic clock.

    Its `timestamp` is by this host's clock, but has whole seconds only. The time at which the
    file was `modified` may be a file server's, so it only places the error within that second.
    """
    written = min(max(modified, timestamp), timestamp + 1)
    return time.monotonic() - (wall_clock() - written)


def _backdate(death: Death, raised: float) -> Death:
    """Return `death` with the moment at which its error was `raised`, in place of its exit's."""
    if death.host_time is None or raised >= death.host_time:
        return death
    return replace(death, host_time=raised, at=death.at - (death.host_time - raised))


def oom_kills() -> int:
    """How often the kernel killed for memory in our cgroup (version 1 or 2); 0 where that cannot be seen."""
    with suppress(OSError):
        for old, own in re.findall(
            r"(?m)^\d+:(memory|):(.*)", Path("/proc/self/cgroup").read_text()
        ):
            name = "memory.oom_control" if old else "memory.events"
            for group in (own, ""):  # a container may have its own group at the root
                with suppress(OSError, IndexError):
                    counts = Path(f"/sys/fs/cgroup/{old}{group}/{name}").read_text()
                    return int(re.findall(r"(?m)^oom_kill (\d+)", counts)[0])
    return 0


def above_memory_limit(spec: WorkerSpec, pid: int) -> str:
    """In words, by how much; "" if it is not. Libraries and shared memory do not count."""
    if limit := spec.job.roles[spec.info.role].resource.extra.get("memory_limit"):
        import psutil

        with suppress(psutil.Error):
            found = psutil.Process(pid).memory_info()
            if (used := found.rss - found.shared) > limit:
                return (
                    f"killed at {used >> 20} MiB, above its memory_limit of {int(limit) >> 20} MiB"
                )
    return ""
