"""Keep track of each role's last checkpoint, for the last screen and as proof of progress."""

from __future__ import annotations

from runtime.control.membership.state import JobState, LastSave


def record_committed_save(job: JobState, role: str, step: int, path: str) -> bool:
    """Remember that a role has committed a checkpoint. Return whether it is its highest step."""
    save = job.last_saves.setdefault(role, LastSave())
    save.step = step
    save.path = path
    save.is_of_stop = job.stage != "running"
    is_progress = step > save.highest_step
    save.highest_step = max(step, save.highest_step)
    return is_progress


def record_failed_save(job: JobState, role: str, error: str) -> None:
    """Remember why a role could not save, if that is its first such failure during the stop."""
    if job.stage != "running":
        save = job.last_saves.setdefault(role, LastSave())
        save.error = save.error or error


def describe_last_saves(job: JobState) -> list[str]:
    """Describe the last checkpoint of each role that has saved or tried to, for the report of a
    stopped job.
    """
    lines = []
    for role, save in job.last_saves.items():
        checkpoint = f"step {save.step}"
        if save.path:
            checkpoint += f" in {save.path}"
        if save.error:
            lines.append(f"{role} could not save during the stop: {save.error}")
        if save.is_of_stop:
            lines.append(f"{role} committed {checkpoint} during the stop")
        elif save.step is not None:
            lines.append(f"{role} committed none during the stop; its last is {checkpoint}")
    return lines
