"""Refuse `runtime.init()` in the child of a rank of torchrun, srun or mpirun.

A process that multiprocessing spawns imports the script again, and inherits the variables that
describe its parent's rank. It would wait for other ranks, or form a second job with their children.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from runtime.errors import MisuseError
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import proctable
from runtime.processes.jobdir import find_in_job_dirs, locate_job_dir
from runtime.worker.torchrun_env import ExternalRank

ADVICE = 'If multiprocessing has started it, call runtime.init() below `if __name__ == "__main__"`'


def mark_as_rank(me: ExternalRank, spec: WorkerSpec) -> None:
    """Leave a file in the job's folder by which this rank's children recognise it."""
    with suppress(OSError):
        _locate_own_mark(spec).write_text(ascii(me))


def remove_mark(spec: WorkerSpec) -> None:
    """Let a child take the place of this rank, which has left its job."""
    with suppress(OSError):
        _locate_own_mark(spec).unlink()


def refuse_child_of_rank(me: ExternalRank) -> None:
    """Raise `MisuseError` if an ancestor of this process is the rank `me`."""
    # Skip the check in a job of one rank, where a child has no other ranks to wait for.
    if me.world_size > 1 and _find_mark_of_ancestor(me) is not None:
        raise MisuseError(
            f"this process is a child of rank {me.rank}, and is not a rank itself. {ADVICE}"
        )


def _locate_own_mark(spec: WorkerSpec) -> Path:
    return Path(locate_job_dir(spec.address), f"rank.{os.getpid()}")


def _find_mark_of_ancestor(me: ExternalRank) -> Path | None:
    for ancestor in proctable.iter_ancestors():
        for mark in map(Path, find_in_job_dirs(f"rank.{ancestor.pid}")):
            # Count an ancestor only if it is the very same rank. A rank may also start a launcher
            # of its own, whose ranks have other variables and are real ranks.
            with suppress(OSError):
                if mark.read_text() == ascii(me):
                    return mark
    return None
