"""Declare what a worker, its agent and the master tell each other about a save that may be lost."""

from __future__ import annotations

from typing import NamedTuple


class UnsavedStep(NamedTuple):
    """The newest save to `path`, which is unfinished, or whose error the program has not seen."""

    path: str
    step: int
    error: str
    """Why the save has failed. It is empty while the save is unfinished."""
