"""Keep track of each role's last checkpoint, to show it and as proof of progress."""

from __future__ import annotations

from runtime.control.commits.events import (
    TRAINER_HELD_FOLDER,
    HeldStepChosen,
    HeldStepEnded,
    HeldStepsLost,
    SaveCommitted,
)
from runtime.control.membership.state import HeldNote, JobState, LastSave
from runtime.control.summaries import CheckpointStatus


def record_committed_save(job: JobState, event: SaveCommitted, now: float) -> bool:
    """Remember that a role has committed a checkpoint. Return whether it is its highest step."""
    save = job.last_saves.setdefault(event.role, LastSave())
    save.step = event.step
    save.path = event.path
    save.committed_at = now
    save.is_of_stop = job.stage != "running"
    # What was lost on the role's other paths stays lost.
    for path in (event.given_path, ""):
        save.held_notes.pop(path, None)
    is_progress = event.step > save.highest_step
    save.highest_step = max(event.step, save.highest_step)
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


def record_held_steps(job: JobState, event: HeldStepChosen | HeldStepEnded | HeldStepsLost) -> None:
    """Remember what has become of a role's held steps, and say so unless the job's box will."""
    save = job.last_saves.setdefault(event.role, LastSave())
    fallback = "the last written step"
    # Trainer resumes from its own checkpoints too, whose steps are not known here.
    folder = event.path.removesuffix(f"/{TRAINER_HELD_FOLDER}")
    if folder:
        fallback += f" in {folder}"
    if save.step is not None and folder in ("", save.path):
        fallback += f", {save.step}"
    loss = f"{event.role} loses its in-memory checkpoint and falls back to {fallback}"

    match event:
        case HeldStepChosen():
            # This is shown only if the job ends before the save does.
            text = f"{loss}: the job has ended before step {event.step} was written"
            save.held_notes[event.path] = HeldNote(text, is_failed_save=True)
            return
        case HeldStepEnded(error=""):
            note = HeldNote(_describe_writing(event.role, save))
        case HeldStepEnded():
            text = f"{loss}: step {event.step} could not be written: {event.error}"
            note = HeldNote(text, is_failed_save=True)
        case HeldStepsLost():
            note = HeldNote(f"{loss}: {event.reason}")
    save.held_notes[event.path] = note
    if job.stage == "running" or job.code == 0:
        job.notify_user(note.text)


def _describe_writing(role: str, save: LastSave) -> str:
    return f"{role} wrote step {save.step} from memory to {save.path}"


def list_held_notes(job: JobState) -> list[HeldNote]:
    """Return what has become of each role's held steps, for the report of a job."""
    return [note for save in job.last_saves.values() for note in save.held_notes.values()]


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
        if HeldNote(_describe_writing(role, save)) in save.held_notes.values():
            continue  # That note names this checkpoint.
        if save.is_of_stop:
            lines.append(f"{role} committed {checkpoint} during the stop")
        elif save.step is not None:
            lines.append(f"{role} committed none during the stop; its last is {checkpoint}")
    return lines
