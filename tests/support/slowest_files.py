"""With `pytest -p tests.support.slowest_files`, the summary names the files that took longest."""

from collections import Counter

SHOWN_FILES = 25


def pytest_terminal_summary(terminalreporter):
    seconds_by_file = Counter()
    # Each test has a report for its setup, its call and its teardown.
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "duration"):
                file, _, _ = report.nodeid.partition("::")
                seconds_by_file[file] += report.duration

    terminalreporter.section(f"slowest {SHOWN_FILES} files")
    for file, seconds in seconds_by_file.most_common(SHOWN_FILES):
        terminalreporter.line(f"{seconds:6.0f} s  {file}")
