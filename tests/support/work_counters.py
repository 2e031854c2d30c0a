"""Measure work in a way that depends neither on the machine's load nor on earlier tests."""

import gc
import sys


class _EventCounter:
    """Counts one kind of trace event that this thread causes inside of a `with` block.

    With a `folder`, only the code in files whose path contains it counts.
    """

    counted_event: str

    def __init__(self, folder=""):
        self.count = 0
        self._folder = folder

    def __enter__(self):
        # Pause the garbage collector, since it would run code that is not part of the work: the
        # destructors of what earlier tests have left, and a callback that Hypothesis installs.
        self._was_collecting = gc.isenabled()
        gc.disable()
        self._previous_trace = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_):
        sys.settrace(self._previous_trace)
        if self._was_collecting:
            gc.enable()

    def _trace(self, frame, event, argument):
        if self._folder not in frame.f_code.co_filename:
            return None
        self.count += event == self.counted_event
        return self._trace


class LineCounter(_EventCounter):
    """Counts the lines of Python that run."""

    counted_event = "line"


class CallCounter(_EventCounter):
    """Counts the calls of Python functions."""

    counted_event = "call"
