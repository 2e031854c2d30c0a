"""With `pytest -p tests.support.flaky`, a test of real processes that fails is run once more.

If it passes then, the last lines of the output name it as flaky. Soaks, chaos tests and audits
get no second run.
"""

import pytest

from tests.support.folders import starts_processes

# These audit a job under faults. What they find depends on timing, so a second run would hide it.
AUDITS = (
    "held/test_kills.py",
    "hosts/test_chaos.py",
    "hosts/test_lost_hosts.py",
    "hosts/test_master_moves.py",
    "hosts/test_pools.py",
    "hosts/test_queue_kills.py",
    "hosts/test_soak.py",
    "integration/base/test_signals.py",
    "integration/calls/test_handover.py",
    "integration/checkpoint/test_checkpoint_crash.py",
    "rl/test_faults.py",
)


def pytest_collection_modifyitems(items):
    for test in filter(starts_processes, items):
        if not str(test.path).endswith(AUDITS):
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
