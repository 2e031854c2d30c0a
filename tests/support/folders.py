"""What follows for a test from the folder in which it lies."""

from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]

# The folders whose tests start real processes, with the seconds after which such a test has hung.
TIMEOUTS = {
    "smoke": 180,
    "as_ray": 240,
    "integration": 240,
    "hosts": 240,
    "examples": 480,
    "gpu": 480,
    "libraries": 480,
}


def find_folder(test: pytest.Item) -> str | None:
    """Return the name of the folder below `tests/` that holds a test."""
    path = test.path.resolve()
    if not path.is_relative_to(TESTS):
        return None
    return path.relative_to(TESTS).parts[0]


def starts_processes(test: pytest.Item) -> bool:
    return find_folder(test) in TIMEOUTS
