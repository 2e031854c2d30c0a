"""With `pytest -p tests.support.flaky`, a test of real processes that fails is run once more.

If it passes then, the last lines of the output name it as flaky.
"""

import pytest

from tests.support.folders import starts_processes


def pytest_collection_modifyitems(items):
    for test in filter(starts_processes, items):
        test.add_marker(pytest.mark.flaky(reruns=1))  # the marker of pytest-rerunfailures


def pytest_terminal_summary(terminalreporter):
    """Show how each flaky test failed, since it may be hard to make it fail again."""
    for name, report in _find_flaky(terminalreporter).items():
        terminalreporter.section(f"first failure of {name}", sep="_")
        terminalreporter.line(report.longreprtext)


def pytest_unconfigure(config):
    terminalreporter = config.pluginmanager.get_plugin("terminalreporter")
    # A worker of pytest-xdist leaves the report to its controller.
    if terminalreporter is None or hasattr(config, "workerinput"):
        return
    for name in _find_flaky(terminalreporter):
        terminalreporter.line(f"FLAKY (failed, then passed): {name}")


def _find_flaky(terminalreporter):
    """Return the report of the first failure of each flaky test, by the test's name."""
    stats = terminalreporter.stats
    failed = {report.nodeid for report in stats.get("failed", []) + stats.get("error", [])}
    repeated = stats.get("rerun", [])
    return {report.nodeid: report for report in repeated if report.nodeid not in failed}
