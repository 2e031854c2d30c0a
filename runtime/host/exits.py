"""What is known about a worker's end beside its exit status: its own report, and the kernel's."""

from __future__ import annotations

import json
import logging
import os
import re
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from runtime.control.failures import Death
from runtime.plan.plan import WorkerSpec

logger = logging.getLogger(__name__)


def wall_clock() -> float:
    """Seconds since the epoch: to be compared with the times of files, and told to people."""
    return datetime.now(UTC).timestamp()


def with_error_file(death: Death, path: str) -> Death:
    """`death` with the time, error and step of torchelastic's error file, if there is one that can be read."""
    try:
        with open(path, "rb") as file:
            record = json.load(file)
            # The file's own time: the one inside has whole seconds only, as torchelastic's.
            at = os.fstat(file.fileno()).st_mtime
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
        return replace(death, at=at, error=error, step=step if isinstance(step, int) else None)
    except FileNotFoundError:
        return death
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as problem:
        logger.warning("cannot read %s: %s", path, problem)
        return death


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
