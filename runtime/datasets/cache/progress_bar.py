"""Show a progress bar for the work on a dataset's files, or on the inputs of a map."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Self

from tqdm import tqdm

_INITIAL_DELAY_S = 2.0
_TERMINAL_INTERVAL_S = 0.2
_LOG_INTERVAL_S = 30.0


class ProgressBar:
    """Shows on stderr how many of `total` units are done, unless the work ends within moments.

    A terminal gets one line that is drawn again, and a log gets a new line now and then. tqdm only
    formats the line: its own bars keep a thread and a lock, which do not suit a process that forks.
    """

    def __init__(self, title: str, total: int, unit: str = "B", initial: int = 0) -> None:
        """Count in bytes or in another `unit`. `initial` were done before, and make no rate."""
        self.postfix = ""
        self._unit = unit
        self._initial = initial
        self._title = title
        self._total = total
        self._done = 0
        self._done_by_task: dict[object, int] = {}
        self._start_time = time.monotonic()
        self._next_draw_time = self._start_time + _INITIAL_DELAY_S
        self._is_shown = False
        self._is_terminal = sys.stderr is not None and sys.stderr.isatty()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._is_shown:
            self._draw(is_last=True)

    def report(self, task: object, done: int) -> None:
        """Note how many units of one task are done. A task that begins again counts only once."""
        self._done += done - self._done_by_task.get(task, 0)
        self._done_by_task[task] = done
        if time.monotonic() >= self._next_draw_time:
            self._draw(is_last=False)

    def _draw(self, *, is_last: bool) -> None:
        """Draw the bar, and decide when to draw it next."""
        now = time.monotonic()
        line = tqdm.format_meter(
            self._initial + self._done,
            self._total,
            now - self._start_time,
            prefix=self._title,
            ascii=True,
            unit=self._unit,
            initial=self._initial,
            postfix=self.postfix,
            unit_scale=self._unit == "B",
        )
        if self._is_terminal:
            # Go back to the line's start, and erase what is left of the last drawing.
            text = f"\r{line}\x1b[K" + ("\n" if is_last else "")
            self._next_draw_time = now + _TERMINAL_INTERVAL_S
        else:
            text = f"{line}\n"
            self._next_draw_time = now + _LOG_INTERVAL_S
        self._is_shown = True

        # A stderr that is missing or closed must not stop the work.
        with suppress(AttributeError, OSError, ValueError):
            sys.stderr.write(text)
            sys.stderr.flush()
