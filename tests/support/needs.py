"""Skip a test on a machine that lacks what it needs. In CI, `no_skips.py` makes that a failure."""

import os

import pytest


def need(there: object, what: str) -> None:
    """Skip the test unless `there` is true, and say that it needs `what`."""
    if not there:
        pytest.skip(f"needs {what}")


def need_root() -> None:
    need(os.geteuid() == 0, "to run as root")
