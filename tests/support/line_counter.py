"""Measure work in a way that does not depend on the machine's load."""

import sys


class LineCounter:
    """Counts the lines of Python that this thread runs inside of a `with` block."""

    def __enter__(self):
        self.count = 0
        self._previous = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_):
        sys.settrace(self._previous)

    def _trace(self, frame, event, argument):
        self.count += event == "line"
        return self._trace
