"""Word the warnings about workers that take too long to stop, or to die."""

from __future__ import annotations

from runtime.plan.worker_spec import WorkerOptions, WorkerSpec


def describe_overdue_stop(spec: WorkerSpec, options: WorkerOptions, limit_s: float) -> str:
    """Say that a worker is killed after `limit_s`. Return "" if no option has set that limit."""
    if limit_s != options.shutdown_timeout:
        return ""
    name = spec.info.name
    warning = f"{name} has not stopped within {limit_s:g} s (--shutdown-timeout) and is killed"
    if spec.info.world_size > 1 and spec.job.roles[spec.info.role].kind == "elastic":
        warning += (
            ". Raise that limit if a step and a save take longer. If the ranks read "
            "should_stop, they may wait in different steps: call agree_to_stop() instead"
        )
    return warning


def describe_overdue_death(name: str, pid: int, options: WorkerOptions) -> str:
    """Say that the job's end no longer waits for a killed worker."""
    return (
        f"{name} (pid {pid}) is still there {options.drain_timeout:g} s after SIGKILL "
        "(--drain-timeout) and may hold its GPUs: the job ends without it"
    )
