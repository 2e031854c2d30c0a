"""What follows for a test from the folder in which it lies."""

import functools
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]

# The folders whose tests start real processes, with the seconds after which such a test has hung.
TIMEOUTS = {
    "smoke": 180,
    "as_ray": 240,
    "integration": 240,
    "hosts": 240,
    "held": 240,
    "rl": 900,
    "examples": 480,
    "gpu": 480,
    "libraries": 480,
    "mock_cuda": 480,
}

# These files take minutes each. They begin first, so that none of them runs alone at the end.
LONGEST_FILES = (
    "hosts/test_soak.py",
    "libraries/test_trainers.py",
    "hangs/test_injections.py",
    "examples/test_docs.py",
    "weights/test_faults.py",
    "rl/test_faults.py",
    "sim/test_simulation.py",
    "integration/checkpoint/test_endings.py",
)


def is_in_long_file(test: pytest.Item) -> bool:
    return str(test.path).endswith(LONGEST_FILES)


def find_folder(test: pytest.Item) -> str | None:
    """Return the name of the folder below `tests/` that holds a test."""
    return _find_folder_of_file(test.path)


@functools.cache
def _find_folder_of_file(file: Path) -> str | None:
    path = file.resolve()
    if not path.is_relative_to(TESTS):
        return None
    return path.relative_to(TESTS).parts[0]


def starts_processes(test: pytest.Item) -> bool:
    return find_folder(test) in TIMEOUTS
