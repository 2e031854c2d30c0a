"""What both examples use: the checkpoint, the progress line, the curve."""

from __future__ import annotations

import io
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from rich.console import Console

from examples.common import report, saving


@pytest.mark.parametrize("format", [1, 2])
def test_a_checkpoint_holds_all_that_the_next_step_depends_on(tmp_path, monkeypatch, format):
    monkeypatch.setattr(
        saving, "dist", SimpleNamespace(get_rank=lambda: 0, broadcast_object_list=len)
    )
    models = [torch.nn.Linear(2, 2) for _ in range(2)]
    old, new = (
        saving.Checkpoints(tmp_path, m, torch.optim.AdamW(m.parameters()), 3) for m in models
    )
    if format == 1:
        state = {name: thing.state_dict() for name, thing in old.objects.items()}
        torch.save(state | {"seed": 3, "random": torch.get_rng_state()}, buffer := io.BytesIO())
        old.manager.save_sync(buffer.getvalue(), 7)
    else:
        old.save(7)
    old.manager.wait_sync()
    drawn = torch.rand(1)
    assert new.restore(10) == 7
    assert models[0].weight.equal(models[1].weight)
    assert torch.rand(1) == drawn


def _line(**console: bool) -> str:
    out = io.StringIO()
    progress = report.Progress(first_step=0, steps=100, units_per_step=1000, unit="tokens")
    progress.start_time -= 20.0
    progress.console = Console(file=out, width=110, highlight=False, **console)  # type: ignore[arg-type]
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
