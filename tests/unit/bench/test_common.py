"""The arithmetic of the measurements: medians, ratios, tables, and turns that fail."""

from __future__ import annotations

from argparse import Namespace

import pytest

from bench import calls, common, results
from bench.__main__ import PARTS, run_part
from bench.common import Figures, Side
from bench.results import Row


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(common, "wait_until_quiet", lambda: True)


@pytest.mark.parametrize(("unit", "speed"), [("s", "2"), ("GB/s", "**0.50**")])
def test_a_row_compares_medians_and_says_where_we_are_slower(unit, speed):
    figures = Figures("t", {"runtime": {"m": [1, 2, 90]}, "peer": {"m": [4]}})
    table = results.format_table("part", [Row("work", figures, "m", unit, ["peer"], label="a {}")])
    assert f"| work | 2 {unit} (1 to 90) | a peer: 4 {unit} | {speed} |" in table.splitlines()


def test_saving_a_table_replaces_only_that_of_its_part(tmp_path):
    page = tmp_path / "RESULTS.md"
    page.write_text(results.RESULTS.read_text())
    methods = tmp_path / "README.md"
    methods.write_text(results.RESULTS.with_name("README.md").read_text())
    for part in PARTS:
        results.save_table(part, "an old table", "`old`", page)
    for part in PARTS:
        results.save_table(part, f"the table of {part}", "`new`", page)

    text = page.read_text() + methods.read_text()
    assert "an old table" not in text
    assert all(text.count(f"the table of {part}") == 1 for part in PARTS)
    assert page.read_text().count("\n## ") == results.RESULTS.read_text().count("\n## ")


def test_the_page_names_each_commit_once_with_its_tables(tmp_path):
    page = tmp_path / "RESULTS.md"
    blocks = [f"<!-- {name} -->\n<!-- end -->\n" for name in ("origins", "a", "b", "c")]
    page.write_text("".join(blocks))

    def save(commit, *parts):
        for part in parts:
            results.save_table(part, "a table", commit, page)
        machine = results.describe_machine()
        [row] = [line for line in page.read_text().splitlines() if machine in line]
        return row.split("|")[1].strip().split("<br>")

    assert save("1", "a", "b", "c") == ["1: `a`, `b`, `c`"]
    assert save("2", "b") == ["1: `a`, `c`", "2: `b`"]
    assert save("2", "a", "c") == ["2: `a`, `b`, `c`"]


@pytest.mark.parametrize(("errors", "saved_parts"), [({}, ["calls"]), ({"Ray": ["exit 1"]}, [])])
def test_a_table_is_saved_only_if_no_run_has_failed(monkeypatch, errors, saved_parts):
    rows = [Row("work", Figures("t", {"runtime": {"m": [1]}}, errors), "m", "s")]
    saved = []
    monkeypatch.setenv("BENCH_SCALE", "1")
    monkeypatch.setattr(common, "exit_on_sigterm", lambda: None)
    monkeypatch.setattr(calls, "measure_rows", lambda: rows)
    monkeypatch.setattr(results, "describe_commit", lambda: "1")
    monkeypatch.setattr(results, "save_table", lambda part, *_: saved.append(part))
    assert run_part("calls", Namespace(turns=0, scale=1, peers="")) == len(errors)
    assert saved == saved_parts


def test_sides_take_turns_and_change_who_begins() -> None:
    order = []

    def side(name: str) -> Side:
        return Side(name, lambda: order.append(name) or {"m": 1.0})  # type: ignore[func-returns-value]

    common.take_turns("t", [side("a"), side("b")], 3)
    assert order == ["a", "b", "b", "a", "a", "b"]


def test_disturbed_turns_are_counted(monkeypatch):
    monkeypatch.setattr(common, "wait_until_quiet", lambda: False)
    found = common.take_turns("t", [Side("runtime", lambda: {"m": 1.0})], 2)
    problems = results.list_problems([Row("work", found, "m", "s")])
    assert problems == ["Runs that began on a busy machine: 2."]


def test_a_turn_that_fails_is_told_and_does_not_end_the_others() -> None:
    def broken() -> dict[str, float]:
        raise RuntimeError("exit 3: no such thing")

    found = common.take_turns("t", [Side("a", broken), Side("b", lambda: {"m": 1.0})], 2)
    assert found.turns == {"b": {"m": [1.0, 1.0]}}
    assert found.format_table().count("a failed: RuntimeError: exit 3: no such thing") == 2
    assert common.report([found]) == 1
    rows = [Row("work", found, "m", "s", ["b"], ours="a")]
    assert "| work | failed | b: 1 s (1 to 1) |  |" in results.format_table("part", rows)
    assert results.list_problems(rows) == ["Failed runs of a in t: 2."]
