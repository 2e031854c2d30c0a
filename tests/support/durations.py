"""With `pytest -p tests.support.durations`, record how long each test takes.

`build/durations.tsv` gets a line for each test: its seconds of CPU time, its seconds on the clock,
its outcome and its name. The summary names the files that took the most CPU time. The CPU time of
processes on test hosts is mostly missed, so judge the tests of such hosts by the clock.
"""

import os
from collections import Counter
from contextlib import suppress

import psutil
import pytest

SHOWN_FILES = 25

_CPU_AT_START = pytest.StashKey[float]()


class Recorder:
    """Writes the durations down. Under pytest-xdist, only the controller has one."""

    def __init__(self, file):
        self._file = file
        self._seconds_by_test = Counter()
        self._failed_tests = set()
        self._cpu_seconds_by_file = Counter()

    def pytest_runtest_logreport(self, report):
        name = report.nodeid
        self._seconds_by_test[name] += report.duration
        if not report.passed:
            self._failed_tests.add(name)
        if report.when != "teardown":
            return

        seconds = self._seconds_by_test.pop(name)
        outcome = "failed" if name in self._failed_tests else "passed"
        print(f"{report.cpu_seconds:.2f}\t{seconds:.2f}\t{outcome}\t{name}", file=self._file)
        file, _, _ = name.partition("::")
        self._cpu_seconds_by_file[file] += report.cpu_seconds

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"the {SHOWN_FILES} files with the most CPU time")
        for file, seconds in self._cpu_seconds_by_file.most_common(SHOWN_FILES):
            terminalreporter.line(f"{seconds:6.0f} s  {file}")


def pytest_configure(config):
    if hasattr(config, "workerinput"):
        return
    path = config.rootpath / "build" / "durations.tsv"
    path.parent.mkdir(exist_ok=True)
    file = path.open("w", buffering=1)
    config.add_cleanup(file.close)
    config.pluginmanager.register(Recorder(file))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_CPU_AT_START] = _count_cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.when == "teardown":
        report.cpu_seconds = _count_cpu_seconds() - item.stash[_CPU_AT_START]
    return report


def _count_cpu_seconds():
    """Return the CPU time of this process and its descendants, apart from those that detached."""
    seconds = sum(os.times()[:4])
    # Count living processes too, since the servers of a fixture live through many tests.
    for descendant in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            seconds += sum(descendant.cpu_times()[:4])
    return seconds
