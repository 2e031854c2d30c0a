"""Collect what `waitpid` does not tell about a worker's death, from its files and /proc."""

from __future__ import annotations

import fcntl
import json
import logging
import os
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from runtime.base.messages import Payload, decode, encode
from runtime.base.text.excerpts import shorten_text, shorten_texts
from runtime.base.user_program.unsaved_step import UnsavedStep
from runtime.base.wall_clock import read_wall_clock
from runtime.control.failures import Death, is_rank_missing_in, put_real_error_first
from runtime.diagnosis.worker_state import StackFrame
from runtime.errors import WireError
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import proctable
from runtime.processes.jobdir import locate_worker_file
from runtime.processes.proctable import ProcessInfo
from runtime.processes.spawn import ExitStatus

logger = logging.getLogger(__name__)

_ERROR_DETAIL_TYPES = {"stage": str, "timed_out": bool}
"""The details that a worker adds to its error if its process group has not formed."""

_MSGPACK_INTEGER_RANGE = range(-(1 << 63), 1 << 64)
"""The integers that msgpack can encode."""

# These three come from linux/pidfd.h.
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO_STRUCT = struct.Struct("=Q52xi")
_PIDFD_INFO_EXIT = 8


class _FirstError(Payload, omit_defaults=False):
    """The exception with which a chain of exceptions has begun."""

    type: str
    message: str
    frames: list[StackFrame]


def is_exiting(pid: int) -> bool:
    """Return whether the kernel is already ending a process.

    That takes long for a large one, and others can see its connections close before it is gone.
    """
    info = proctable.read_process(pid)
    if info is None:
        return proctable.is_gone(pid)
    # gVisor does not show a process's flags, so check its state too.
    return info.has_exiting_flag or info.has_exited


def read_exit_status(process: ProcessInfo | None, pidfd: int | None) -> ExitStatus | None:
    """Return how a process that is not our child has ended, or None if that cannot be known."""
    # /proc has the status until the process's parent has reaped it.
    if process is not None:
        status = _read_status_of_zombie(process)
        if status is not None:
            return status

    # After that the pidfd has it, from Linux 6.15 on.
    if pidfd is None:
        return None
    info = bytearray(_PIDFD_INFO_STRUCT.pack(_PIDFD_INFO_EXIT, 0))
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
    except OSError:
        return None
    filled_fields, wait_status = _PIDFD_INFO_STRUCT.unpack(info)
    if not filled_fields & _PIDFD_INFO_EXIT:
        return None
    return ExitStatus.from_status(wait_status)


def _read_status_of_zombie(process: ProcessInfo) -> ExitStatus | None:
    """Return the status that /proc shows for a process that is not reaped yet, if it is true."""
    zombie = proctable.read_process(process.pid)
    if zombie is None or not zombie.has_exited:
        return None
    if zombie.started != process.started:
        return None  # Another process has got the pid.

    # Trust a status of 0 only with further evidence, since it may be a placeholder. gVisor shows 0
    # for both the status and the flags, and Linux shows a status of 0 for a process that we may not
    # trace.
    if zombie.wait_status == 0 and not (zombie.has_exiting_flag and _may_trace_zombie(zombie.pid)):
        return None
    return ExitStatus.from_status(zombie.wait_status)


def _may_trace_zombie(pid: int) -> bool:
    try:
        os.readlink(f"/proc/{pid}/exe")
    except OSError as error:
        # `FileNotFoundError` means that we have the permission: Linux checks that first, and only
        # then finds that a zombie has no executable. But the link is also missing if the zombie has
        # just been reaped, so check that the process still exists.
        return isinstance(error, FileNotFoundError) and os.path.exists(f"/proc/{pid}")
    return True


def add_error_file(death: Death, path: str) -> Death:
    """Return `death` with the error, step and time from a worker's error file, if it is readable.

    The file has torchelastic's format, and may have been written by torch or by the program.
    """
    try:
        with open(path, "rb") as file:
            record = json.load(file)
            modified = os.fstat(file.fileno()).st_mtime
        message = record["message"]
        if isinstance(message, str):
            message = {"message": message}
        extra_info = message.get("extraInfo") or {}

        error: dict[str, Any] = {
            "type": str(record.get("type", "")),
            "message": str(message.get("message", "")),
            "traceback": str(extra_info.get("py_callstack", "")),
        }
        if record.get("final"):
            error["final"] = True
        blames = record.get("blames")
        if blames and isinstance(blames, list):
            error["blames"] = [str(name) for name in blames]
        details = record.get("details")
        if isinstance(details, dict):
            error["details"] = _select_known_error_details(details)
        with suppress(WireError):  # The worker's own frames, if this package has written the file.
            error["frames"] = encode(decode(record.get("frames"), list[StackFrame]))
        with suppress(WireError):
            error["first"] = encode(decode(record.get("first"), _FirstError))
        step = _read_training_step(record.get("step"))
        death = replace(death, error=put_real_error_first(shorten_texts(error)), step=step)
        if death.is_broken:
            # Give the reason as the cause, since only the cause reaches the worker's callers.
            death = replace(death, cause=death.summary)

        if "monotonic" in record:
            return _backdate_death_to_error(death, float(record["monotonic"]))
        if "timestamp" in extra_info:
            return _backdate_death_to_error(
                death, _estimate_error_file_time(float(extra_info["timestamp"]), modified)
            )
        return death
    except FileNotFoundError:
        return death
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as problem:
        logger.warning("cannot read %s: %s", path, problem)
        return death


def read_unsaved_steps(address: str) -> list[UnsavedStep]:
    """Return the last saves that the worker at `address` has not seen to their end."""
    try:
        with open(locate_worker_file(address, "unsaved"), "rb") as file:
            rows = json.load(file)
    except (OSError, ValueError):  # The worker has left no file, or was killed while it wrote one.
        return []
    return [UnsavedStep(path, step, shorten_text(error)) for path, step, error in rows]


def add_exit_note(death: Death, address: str) -> Death:
    """Return `death` with the exit note of the worker at `address`."""
    try:
        with open(locate_worker_file(address, "exit"), "rb") as file:
            note = json.load(file)
    except (OSError, ValueError):  # The worker has left no note, or was killed while it wrote one.
        return death
    death = replace(death, exit_trace=put_real_error_first(shorten_texts(note["trace"])))
    if note["code"] != death.exit_code:
        # The exit code is not the note's, so something else has ended the worker, such as a kill.
        return death
    return _backdate_death_to_error(death, note["monotonic"])


def add_abort_message(death: Death, last_lines: Sequence[str]) -> Death:
    """Return `death` with the line in which NCCL or gloo has aborted for want of another rank."""
    if death.exception:
        return death
    for line in reversed(last_lines):
        if is_rank_missing_in(line):
            return replace(death, exit_trace={"type": "", "message": line})
    return death


def _select_known_error_details(details: dict[str, Any]) -> dict[str, Any]:
    """Return those entries of an error file's details that this package writes itself. Other
    entries may hold values that cannot be sent in a message.
    """
    return {
        name: details[name]
        for name, expected_type in _ERROR_DETAIL_TYPES.items()
        if isinstance(details.get(name), expected_type)
    }


def _read_training_step(value: object) -> int | None:
    """Return the training step in an error file, or None unless it is an integer that msgpack can
    encode.
    """
    if isinstance(value, int) and value in _MSGPACK_INTEGER_RANGE:
        return int(value)
    return None


def _estimate_error_file_time(timestamp: float, modified: float) -> float:
    """Return when torchelastic's `record` wrote an error file, by the monotonic clock.

    Its `timestamp` is by this host's clock, but has whole seconds only. The time at which the
    file was `modified` may be a file server's, so it only places the error within that second.
    """
    written = min(max(modified, timestamp), timestamp + 1)
    return time.monotonic() - (read_wall_clock() - written)


def _backdate_death_to_error(death: Death, raised: float) -> Death:
    """Return `death` dated to the time `raised` of its error, instead of the process's exit."""
    if death.host_time is None or raised >= death.host_time:
        return death
    return replace(death, host_time=raised, at=death.at - (death.host_time - raised))


def explain_memory_excess(spec: WorkerSpec, pid: int) -> str:
    """Return the cause of death for a worker above its `memory_limit`, or "" if it is within it.

    Libraries and shared memory do not count.
    """
    limit = spec.job.roles[spec.info.role].memory_limit
    if not limit:
        return ""
    import psutil

    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return ""
    used = memory.rss - memory.shared
    if used <= limit:
        return ""
    return f"killed at {used >> 20} MiB, above its memory_limit of {limit >> 20} MiB"
