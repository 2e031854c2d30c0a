"""The examples' progress line and curve."""

from __future__ import annotations

import io
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from rich.console import Console

from examples.common import report


def _line(**console: bool) -> str:
    out = io.StringIO()
    progress = report.Progress(first_step=0, steps=100, units_per_step=1000, unit="tokens")
    progress.start_time = 0.0
    progress.console = Console(file=out, width=110, highlight=False, **console)  # type: ignore[arg-type]
    with patch.object(report, "time", SimpleNamespace(monotonic=lambda: 20.0)):
        progress.show(10, "loss 3.142")
    return out.getvalue()


def test_the_progress_line_says_step_loss_speed_and_time_left() -> None:
    assert _line() == "step  10/100  loss 3.142  500 tokens/s  3:00 left\n"


def test_on_a_terminal_the_line_has_a_bar_and_colours_and_is_one_line() -> None:
    line = _line(force_terminal=True)
    assert "━" in line
    assert "\x1b[" in line
    assert "tokens/s" in line
    assert line.count("\n") == 1


def test_the_curve_goes_on_from_its_file_up_to_the_step_resumed_from(tmp_path: Path) -> None:
    path = tmp_path / "curve.csv"
    curve = report.Curve(path, "loss", until_step=-1)
    for step, loss in [(0, 5.5), (50, 2.5), (25, 3.5)]:
        curve.add(step, loss)
    assert path.read_text() == "step,loss\n0,5.500000\n25,3.500000\n50,2.500000\n"
    assert report.Curve(path, "loss", until_step=30).values == {0: 5.5, 25: 3.5}
    assert path.read_text() == "step,loss\n0,5.500000\n25,3.500000\n"
    assert report.Curve(path, "loss", until_step=-1).values == {}


def test_the_picture_is_a_png(tmp_path: Path) -> None:
    curve = report.Curve(tmp_path / "curve.csv", "loss", until_step=-1)
    curve.add(0, 5.5)
    curve.add(10, 2.5)
    curve.draw(tmp_path / "curve.png", "loss")
    assert (tmp_path / "curve.png").read_bytes().startswith(b"\x89PNG")
