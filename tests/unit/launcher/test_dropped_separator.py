"""A script that has failed without its `--` is told how to keep it."""

import pytest

from runtime.launcher.command_line.options import parse_options
from runtime.launcher.foreign_warnings import warn_of_dropped_separator


@pytest.mark.parametrize("separators", range(3))
def test_only_a_line_that_has_lost_its_only_separator_gets_the_advice(separators, caplog):
    words = ["--nproc-per-node", "1", "wrapper.py", *["--"] * separators, "--lr", "1"]
    options = parse_options(words, {})
    warn_of_dropped_separator(options)
    assert ("--" in options.entry.args) == (separators == 2)
    assert ("write it twice" in caplog.text) == (separators == 1)
