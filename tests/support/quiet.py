"""Check that a healthy job has printed no warning of this package."""

import re

# A launched process has the first format, and a program with `logging.basicConfig()` the second.
WARNING = re.compile(r"(?:warning|error) runtime[\w.]*: .*|(?:WARNING|ERROR):runtime.*")
# On a busy machine, a rank really may be ten seconds late for a barrier or a save.
LATE_RANK = "still waiting after"


def assert_quiet(output):
    warnings = [text for text in WARNING.findall(output) if LATE_RANK not in text]
    assert not warnings, output
