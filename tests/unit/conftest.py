"""Keep unit tests quick: they start no child process."""

import resource

import pytest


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
