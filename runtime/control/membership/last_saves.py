"""Keep track of each role's last checkpoint, to show it and as proof of progress."""

from __future__ import annotations

from runtime.control.commits.events import HeldStepChosen, HeldStepsLost, HeldStepWritten
from runtime.control.membership.state import JobState, LastSave
from runtime.control.summaries import CheckpointStatus


def record_committed_save(job: JobState, role: str, step: int, path: str, now: float) -> bool:
    """Remember that a role has committed a checkpoint. Return whether it is its highest step."""
    save = job.last_saves.setdefault(role, LastSave())
    save.step = step
    save.path = path
    save.committed_at = now
    save.is_of_stop = job.stage != "running"
    save.held_note = ""
    is_progress = step > save.highest_step
    save.highest_step = max(step, save.highest_step)
    return is_progress


def record_failed_save(job: JobState, role: str, error: str) -> None:
    """Remember why a role could not save, if that is its first such failure during the stop."""
    if job.stage != "running":
        save = job.last_saves.setdefault(role, LastSave())
        save.error = save.error or error


def list_checkpoints(job: JobState) -> list[CheckpointStatus]:
    """Return the last checkpoint of each role that has committed one."""
    return [
        CheckpointStatus(role, save.step, save.path, job.now - save.committed_at)
        for role, save in job.last_saves.items()
        if save.step is not None
    ]


def record_held_steps(
    job: JobState, event: HeldStepChosen | HeldStepWritten | HeldStepsLost
) -> None:
    """Remember what has become of a role's held steps, and say so unless the job's box will."""
    save = job.last_saves.setdefault(event.role, LastSave())
    match event:
        case HeldStepChosen():
            # This is shown only if the job ends before the save does.
            reason = f"the job has ended before step {event.step} was written"
            save.held_note = _describe_loss(event.role, save, reason)
            return
        case HeldStepWritten():
            save.held_note = _describe_writing(event.role, save)
        case HeldStepsLost():
            save.held_note = _describe_loss(event.role, save, event.reason)
    if job.stage == "running" or job.code == 0:
        job.notify_user(save.held_note)


def _describe_writing(role: str, save: LastSave) -> str:
    return f"{role} wrote step {save.step} from memory to {save.path}"


def _describe_loss(role: str, save: LastSave, reason: str) -> str:
    fallback = "the last written step"
    if save.step is not None:
        fallback += f", {save.step}"
    return f"{role} loses its held steps and falls back to {fallback}: {reason}"


def describe_held_steps(job: JobState) -> list[str]:
    """Describe what has become of each role's held steps, for the report of a job."""
    return [save.held_note for save in job.last_saves.values() if save.held_note]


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
        if save.held_note == _describe_writing(role, save):
            continue  # `describe_held_steps` names this checkpoint.
        if save.is_of_stop:
            lines.append(f"{role} committed {checkpoint} during the stop")
        elif save.step is not None:
            lines.append(f"{role} committed none during the stop; its last is {checkpoint}")
    return lines
