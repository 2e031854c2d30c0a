"""Declare the events that pass between the commits and the membership."""

from __future__ import annotations

from runtime.control.state_machine import Event


class RankExited(Event, tag="rank exited"):
    """The process of a rank has ended, so it begins no more saves. The membership emits this."""

    role: str
    rank: int
    cause: str
    is_clean: bool
    """Whether the process has left the job by itself, or has exited with code 0."""


class SaveCommitted(Event, tag="save"):
    """A role has committed a checkpoint."""

    role: str
    step: int
    path: str


class SaveFailed(Event, tag="save failed"):
    """A save of a role has failed."""

    role: str
    step: int
    error: str


class HeldStepChosen(Event, tag="held step chosen"):
    """The ranks of a role have ended, and this step is now being written from memory."""

    role: str
    step: int


class HeldStepWritten(Event, tag="held step written"):
    """A step that was held in memory is committed. This follows its `SaveCommitted`."""

    role: str
    step: int
    path: str


class HeldStepsLost(Event, tag="held steps lost"):
    """Nothing of what a role held in memory is going to be written."""

    role: str
    reason: str
