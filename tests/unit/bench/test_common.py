"""The arithmetic of the measurements: medians, ratios, tables, and turns that fail."""

from __future__ import annotations

import pytest

from bench import common, results
from bench.__main__ import PARTS
from bench.common import Figures, Side
from bench.results import Row


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(common, "wait_until_quiet", lambda: True)


@pytest.mark.parametrize(("unit", "speed"), [("s", "2"), ("GB/s", "**0.50, slower**")])
def test_a_row_compares_medians_and_says_where_we_are_slower(unit, speed):
    figures = Figures("t", {"runtime": {"m": [1, 2, 90]}, "peer": {"m": [4]}})
    table = results.format_table([Row("work", figures, "m", unit, ["peer"])], "Caption.")
    assert f"| work | 2 {unit} (1 to 90) | peer: 4 {unit} | {speed} |" in table.splitlines()


def test_saving_a_table_replaces_only_that_of_its_part(tmp_path):
    page = tmp_path / "RESULTS.md"
    page.write_text(results.RESULTS.read_text())
    for part in PARTS:
        results.save_block(part, "an old table", page)
    for part in PARTS:
        results.save_block(part, f"the table of {part}", page)

    text = page.read_text()
    assert "an old table" not in text
    assert all(text.count(f"the table of {part}") == 1 for part in PARTS)
    assert text.count("\n## ") == results.RESULTS.read_text().count("\n## ")


def test_sides_take_turns_and_change_who_begins() -> None:
    order = []

    def side(name: str) -> Side:
        return Side(name, lambda: order.append(name) or {"m": 1.0})  # type: ignore[func-returns-value]

    common.take_turns("t", [side("a"), side("b")], 3)
    assert order == ["a", "b", "b", "a", "a", "b"]


def test_disturbed_turns_are_counted_below_the_table(monkeypatch):
    monkeypatch.setattr(common, "wait_until_quiet", lambda: False)
    found = common.take_turns("t", [Side("runtime", lambda: {"m": 1.0})], 2)
    table = results.format_table([Row("work", found, "m", "s")], "Caption.")
    assert table.endswith("Caption. Turns that began on a busy machine: 2.")


def test_a_turn_that_fails_is_told_and_does_not_end_the_others() -> None:
    def broken() -> dict[str, float]:
        raise RuntimeError("exit 3: no such thing")

    found = common.take_turns("t", [Side("a", broken), Side("b", lambda: {"m": 1.0})], 2)
    assert found.turns == {"b": {"m": [1.0, 1.0]}}
    assert found.format_table().count("a failed: RuntimeError: exit 3: no such thing") == 2
    assert common.report([found]) == 1
    table = results.format_table([Row("work", found, "m", "s", ["b"], ours="a")], "")
    assert "| work | failed | b: 1 s (1 to 1) |  |" in table
    assert "Failed turns of a in t: 2." in table
