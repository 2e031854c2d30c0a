"""Read where the threads of this process are, without keeping their frames or variables alive."""

from __future__ import annotations

import sys
from types import FrameType

Location = tuple[str, int, str]
"""The file, the line and the function of a frame."""


def locate_threads() -> dict[int, list[Location]]:
    """Return the stack of each thread by its `get_ident()`, with the innermost frame first."""
    stacks = {}
    for thread, innermost in sys._current_frames().items():
        stacks[thread] = [locate_frame(frame) for frame in list_frames(innermost)]
    return stacks


def locate_frame(frame: FrameType) -> Location:
    """Return where a frame is. The line is 0 in code that the compiler has added."""
    return frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name


def list_frames(innermost: FrameType) -> list[FrameType]:
    """Return a frame and all its callers."""
    frames = []
    frame: FrameType | None = innermost
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


def is_in_debugger() -> bool:
    """Return whether a thread is at the prompt of pdb, or of a debugger that is built on it."""
    if "pdb" not in sys.modules:
        return False
    for innermost in sys._current_frames().values():
        for frame in list_frames(innermost):
            code = frame.f_code
            if code.co_name == "interaction" and code.co_filename.endswith("/pdb.py"):
                return True
    return False
