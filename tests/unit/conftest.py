"""Keep unit tests quick: they start no child process."""

import re
import resource
import sys

import pytest

from runtime.base import waits
from runtime.base.user_program import ending
from runtime.calls import future, method, unread


def _count_page_faults_of_children():
    # Every child that has ended and was waited for adds to this. `tests/conftest.py` finds those
    # that still run.
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt


@pytest.fixture(autouse=True)
def _no_child_process():
    before = _count_page_faults_of_children()
    yield
    if _count_page_faults_of_children() != before:
        pytest.fail("this test starts a process, so it belongs in tests/integration")


@pytest.fixture(autouse=True)
def _no_records_of_earlier_tests():
    # The endpoints and queues of earlier tests would be listed until they are collected.
    waits.served_call_sources.clear()
    waits.queue_level_sources.clear()


@pytest.fixture(autouse=True)
def _no_exports_of_earlier_tests():
    # Every later node would export a function that a test has declared with `@rpc(export=True)`.
    method._auto_exports.functions.clear()


@pytest.fixture(autouse=True)
def _no_end_of_earlier_tests(monkeypatch):
    # Each test is a program of its own. What it leaves undone or unread must not fail pytest.
    monkeypatch.setattr(ending, "_state", ending._EndState(is_arranged=True))
    future.abandoned_futures.last_timeouts.clear()
    unread.forget_all()
    yield
    unread.forget_all()


@pytest.fixture
def usual_huge_pages(monkeypatch):
    """Give this host huge pages of 2 MiB, since their size decides a variable of the workers."""
    monkeypatch.setattr("runtime.processes.tunables._read_huge_page_bytes", lambda: 2 << 20)


def pytest_ignore_collect(collection_path):
    """Leave out a file such as `test_aliases_py314.py` on a Python that is older than it names."""
    match = re.fullmatch(r"test_.*_py3(\d+)\.py", collection_path.name)
    if match and sys.version_info < (3, int(match[1])):
        return True
    return None  # False would overrule `--ignore`.
