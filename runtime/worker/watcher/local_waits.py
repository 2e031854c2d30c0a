"""Tell from its stack whether the main thread waits for its own threads, children or sockets.

Every worker imports this module as it starts, so it must stay light.
"""

from __future__ import annotations

import sys
import threading
from itertools import takewhile

from runtime.base.user_program.program import PACKAGE_FOLDER
from runtime.base.user_program.user_code import is_user_file
from runtime.worker.watcher.frames import list_frames

_BLOCKING_PATHS = (
    "/threading.py",
    "/selectors.py",
    "/subprocess.py",
    "/multiprocessing/",
    "/multiprocess/",  # Hugging Face's `datasets` uses this fork of the one above.
    "/socket.py",
    "/ssl.py",
    "/httpcore/_backends/",
)
"""A thread whose innermost frame lies in one of these sleeps until something else wakes it."""

_AWAITED_BY_PATH = {
    "/torch/utils/data/": "its DataLoader",
    "/multiprocess": "another process",
    "/subprocess.py": "a child process",
    "/socket": "a socket",
    "/ssl.py": "a socket",
    "/httpcore/": "a socket",
    "/asyncio/": "sockets or timers",
}
"""What a thread waits for if one of these has led it to its sleep. The first that fits counts."""

_DEPTH = 8
"""So many frames tell why a thread sleeps. Those further out may belong to the worker's start."""


def find_local_wait() -> str:
    """Return what the main thread waits for, such as "a child process", or "" if it does not."""
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    if innermost is None or not _is_blocking_file(innermost.f_code.co_filename):
        return ""
    if innermost.f_locals.get("timeout") == 0:
        # This is a busy event loop, which polls with a timeout of 0. Other threads tend to see it
        # here, since this is where it releases the GIL.
        return ""
    files = [frame.f_code.co_filename for frame in list_frames(innermost)[:_DEPTH]]
    library_files = list(takewhile(lambda file: not is_user_file(file), files))
    # Do not report a wait inside this package. It registers its waits itself, and its other threads
    # work on behalf of the main one.
    if not library_files or any(file.startswith(PACKAGE_FOLDER) for file in library_files):
        return ""
    for path, awaited in _AWAITED_BY_PATH.items():
        if any(path in file for file in library_files):
            return awaited
    return "its threads"


def _is_blocking_file(file: str) -> bool:
    return any(path in file for path in _BLOCKING_PATHS)
