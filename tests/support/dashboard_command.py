"""Run `peer-runtime dashboard`, and check the page that it serves."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.browser import Browser
from tests.support.dashboards import read_url
from tests.support.job import Job
from tests.support.terminal import Terminal


@contextmanager
def run_dashboard_command(job: Job, *words: str) -> Iterator[str]:
    """Run `peer-runtime dashboard` during the block, and give the address that it prints."""
    command = Terminal(job).start("dashboard", *words)
    try:
        yield read_url(command.stdout.readline())
    finally:
        command.send_signal(signal.SIGTERM)
        _, messages = command.communicate(timeout=30)
    assert (command.returncode, messages) == (0, "")


def assert_all_is_text(browser: Browser) -> None:
    assert browser.read("img, b, i, body script") == []
    assert not re.search("[\x00-\x08\x0b-\x1f\u202e]", browser.read("html", "textContent")[0])
    assert browser.list_errors() == []
