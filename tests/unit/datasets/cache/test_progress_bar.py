"""The progress bar, on a terminal and in a log."""

import sys

from runtime.datasets.cache import progress_bar
from runtime.datasets.cache.progress_bar import ProgressBar


def count_to_100():
    with ProgressBar("indexing a.jsonl", 100) as bar:
        for done in range(1, 101):
            bar.report("a.jsonl", done)


def test_short_work_shows_nothing(capsys, monkeypatch):
    monkeypatch.setattr(progress_bar, "_INITIAL_DELAY_S", 3600)
    count_to_100()
    assert capsys.readouterr().err == ""


def test_a_log_gets_few_plain_lines(capsys, monkeypatch):
    monkeypatch.setattr(progress_bar, "_INITIAL_DELAY_S", 0)
    monkeypatch.setattr(progress_bar, "_LOG_INTERVAL_S", 3600)
    count_to_100()
    first, last = capsys.readouterr().err.splitlines()
    assert first.startswith("indexing a.jsonl:   1%|")
    assert last.startswith("indexing a.jsonl: 100%|")


def test_a_terminal_gets_one_line_that_is_drawn_again(capsys, monkeypatch):
    monkeypatch.setattr(progress_bar, "_INITIAL_DELAY_S", 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    count_to_100()
    shown = capsys.readouterr().err
    assert shown.count("\r") >= 2
    assert shown.count("\n") == 1
