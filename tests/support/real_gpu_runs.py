"""With `--real-gpus`, limit each test's time, and print its duration and its failure at once.

Time on a GPU is short. One hanging test must not take it all, and a run that is cut off must have
printed what it knows.
"""

import pytest

DEFAULT_TIMEOUT_S = 120


class RealGpuRun:
    """A plugin of pytest."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        # Override the tests' own limits, which are meant for the stand-in on two busy cores.
        timeout_s = self._config.getoption("timeout")
        if timeout_s is None:
            timeout_s = DEFAULT_TIMEOUT_S
        for test in items:
            test.add_marker(pytest.mark.timeout(timeout_s), append=False)

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(self._config, "workerinput"):
            return  # A worker of xdist sends its reports to the process that prints.
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.duration >= 1:
            terminal.write_line(f"{report.duration:.0f} s for the {report.when} of {report.nodeid}")
        if report.failed:
            terminal.write_line(report.longreprtext)
            for title, text in report.sections:
                terminal.write_line(f"-- {title} --\n{text}")
        terminal.flush()
