"""With `pytest -p tests.support.no_skips`, a skipped test or module fails."""

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    if hasattr(report, "wasxfail") and report.skipped:
        # `pytest.xfail()` in a test ends it as a skip does.
        report.outcome = "failed"
        report.longrepr = f"expected to fail ({report.wasxfail}), but this run allows no skip"
        del report.wasxfail
    elif report.skipped:
        _file, _line, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason}, but this run allows no skip"
    return report
