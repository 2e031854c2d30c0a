"""Find the lines with which a server logs our health checks, so that the console can omit them.

A probe carries no mark, since a server may refuse any request but the plain one. So each probe
accounts for one line of an access log: the next that names its request and its address. A user's
request can be taken for it only if the log tells the two apart by nothing, and then the probe's
line is shown in its place. This module does no I/O.
"""

from __future__ import annotations

import re

_QUOTES_AND_COLOURS = r'(?:[" ]|\x1b\[[\d;]*m)+'


class ProbeLineFilter:
    """Removes one line for each successful probe from the output of one server process."""

    def __init__(self) -> None:
        self._expected_line: re.Pattern[bytes] | None = None

    def expect_probe(self, ip: str, port: int, path: str) -> None:
        """Note that a GET of `path` is about to be sent from this address and port."""
        # Make the client's port optional, since uvicorn logs it and most other servers do not.
        client = rf"(?<![\d.]){re.escape(ip)}(?::{port})? "
        request = rf"GET {re.escape(path)} HTTP/1\.1"
        line = rf"(?m)^.*{client}.*{request}{_QUOTES_AND_COLOURS}(?P<status>\d\d\d)\b.*\n"
        self._expected_line = re.compile(line.encode())

    def filter(self, lines: bytes) -> bytes:
        """Return `lines` without that of the last probe, unless the probe has failed."""
        match = self._expected_line.search(lines) if self._expected_line else None
        if match is None:
            return lines
        self._expected_line = None
        if not match["status"].startswith(b"2"):
            return lines
        return lines[: match.start()] + lines[match.end() :]
