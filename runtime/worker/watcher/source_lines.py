"""Read the text of lines in source files, although their disk may be what hangs."""

from __future__ import annotations

import linecache
import os
import tokenize
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from runtime.worker.watcher.hidden_threads import HiddenThread

_READ_TIMEOUT_S = 0.3
_MAX_LINE_LENGTH = 200


class SourceLines:
    """The lines of the files that have been loaded so far."""

    def __init__(self, started_at: float) -> None:
        """`started_at` is the time of day at which the worker has started."""
        self._started_at = started_at
        self._lines_by_path: dict[str, list[str]] = {}
        self._reader: HiddenThread | None = None

    def load(self, paths: Collection[str]) -> None:
        """Read the files that are new, and wait a moment for that."""
        new_paths = [path for path in paths if path not in self._lines_by_path]
        if not new_paths:
            return
        # Begin no new read while an earlier one hangs.
        if self._reader is None or not self._reader.is_alive:
            with suppress(RuntimeError):  # The process may start no more threads.
                self._reader = HiddenThread(partial(self._read_files, new_paths))
        if self._reader is not None:
            self._reader.join(_READ_TIMEOUT_S)

    def get_line(self, path: str, number: int) -> str:
        """Return a line without its indentation, or "" if it is not known."""
        lines = _get_cell_lines(path) or self._lines_by_path.get(path, [])
        if not 1 <= number <= len(lines):
            return ""
        return lines[number - 1].strip()[:_MAX_LINE_LENGTH]

    def _read_files(self, paths: list[str]) -> None:
        for path in paths:
            self._lines_by_path[path] = _read_unchanged_file(path, self._started_at)


def _get_cell_lines(path: str) -> list[str]:
    """Return the lines of a notebook's cell, which is no file and exists only in `linecache`."""
    match linecache.cache.get(path):
        case (_, None, list(lines), _):
            return lines
    return []


def _read_unchanged_file(path: str, since: float) -> list[str]:
    """Return the lines of a file, or none if it was edited and may not be what the worker runs."""
    try:
        if os.stat(path).st_mtime > since:
            return []
        with tokenize.open(path) as file:
            return file.readlines()
    except (OSError, SyntaxError, ValueError):
        # The file is on another host, or is not Python source.
        return []
