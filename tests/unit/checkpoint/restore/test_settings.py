"""A resume by a script that has other settings, or whose state lacks the generators."""

from contextlib import suppress

import pytest
import torch
from torch.optim import lr_scheduler

from runtime import CheckpointManager, RandomState
from runtime.base.logs import warn_once
from runtime.checkpoint import manager
from runtime.checkpoint.restore import draws

pytestmark = pytest.mark.usefixtures("writer_on_thread")


@pytest.fixture(autouse=True)
def forget_other_tests(monkeypatch):
    warn_once.cache_clear()
    monkeypatch.setattr(manager, "_resumed_steps", {})


def build(schedule=None, lr=0.25, decay=0.5, length=10):
    model = torch.nn.Linear(2, 1)
    groups = [{"params": [model.weight], "weight_decay": decay}, {"params": [model.bias]}]
    optimizer = torch.optim.AdamW(groups, lr=lr)
    state = {"model": model, "optimizer": optimizer}
    if schedule == "cosine":
        parts = [
            lr_scheduler.LinearLR(optimizer),
            lr_scheduler.CosineAnnealingLR(optimizer, length),
        ]
        state["schedule"] = lr_scheduler.SequentialLR(optimizer, parts, [2])
    if schedule == "cycle":
        state["schedule"] = lr_scheduler.OneCycleLR(optimizer, lr, total_steps=length)
    return state


def train(state):
    for _ in range(3):
        state["optimizer"].step()
        if "schedule" in state:
            state["schedule"].step()
        else:
            state["optimizer"].param_groups[0]["lr"] *= 0.5


def run_first(path, state, *, restores=True):
    checkpoints = CheckpointManager(path)
    if restores:
        with suppress(FileNotFoundError):
            checkpoints.restore(state)
    train(state)
    checkpoints.save(state, 3).committed.result()
    return checkpoints


@pytest.mark.parametrize(
    ("schedule", "restores"), [(None, True), (None, False), ("cosine", True), ("cycle", False)]
)
def test_an_unchanged_script_is_quiet(tmp_path, caplog, schedule, restores):
    checkpoints = run_first(tmp_path, build(schedule), restores=restores)
    state = checkpoints.restore(build(schedule))
    train(state)
    checkpoints.restore(state)
    assert not caplog.messages


def test_the_named_line_applies_the_edits(tmp_path, caplog):
    edits = {"lr": 0.125, "decay": 0.75}
    state = run_first(tmp_path, build("cosine")).restore(build("cosine", **edits))
    (warning,) = caplog.messages
    _, _, line = warning.partition("after restore(): ")
    rate = state["optimizer"].param_groups[0]["lr"]

    # The line stays in the script, so it runs again after each later resume.
    for _ in range(2):
        exec(line, {"state": state})
    group = state["optimizer"].param_groups[0]
    assert (group["lr"], group["initial_lr"], group["weight_decay"]) == (rate / 2, 0.125, 0.75)


def test_another_shape_of_schedule_is_applied_by_building_it_anew(tmp_path, caplog):
    state = run_first(tmp_path, build("cycle")).restore(build("cycle", length=20))
    (warning,) = caplog.messages
    assert "state['schedule'].total_steps is 10 and not 20" in warning
    assert "build the scheduler anew" in warning

    state["schedule"] = lr_scheduler.OneCycleLR(state["optimizer"], 0.25, total_steps=20)
    train(state)
    uninterrupted = build("cycle", length=20)
    train(uninterrupted)
    assert state["schedule"].get_last_lr() == uninterrupted["schedule"].get_last_lr()


def test_optimizers_in_a_list_are_compared(tmp_path, caplog):
    checkpoints = CheckpointManager(tmp_path)
    checkpoints.save({"optimizers": [build()["optimizer"]]}, 0).committed.result()
    checkpoints.restore({"optimizers": [build(lr=0.125)["optimizer"]]})
    assert "state['optimizers'][0].param_groups[0]['lr'] = 0.125" in caplog.text


def test_the_seeds_of_a_data_loader_are_no_draws(tmp_path, caplog):
    checkpoints = CheckpointManager(tmp_path)
    for epoch in range(10):
        list(torch.utils.data.DataLoader(range(4)))
        checkpoints.save({"epoch": epoch}, epoch).committed.result()
    draws._last_generators.clear()
    checkpoints.restore({"epoch": 0})
    assert not caplog.messages


def test_an_edit_is_named_until_it_is_applied(tmp_path, caplog):
    run_first(tmp_path, build())
    for step, (lr, is_applied, is_named) in enumerate(
        [(0.5, False, True), (0.25, False, False), (0.5, False, True), (0.5, True, True)], start=100
    ):
        warn_once.cache_clear()
        caplog.clear()
        checkpoints = CheckpointManager(tmp_path)
        state = checkpoints.restore(build(lr=lr))
        assert ("in place of 0.25" in caplog.text) == is_named
        if is_applied:
            for group in state["optimizer"].param_groups:
                group["lr"] = lr
        checkpoints.save(state, step).committed.result()
    caplog.clear()
    warn_once.cache_clear()
    CheckpointManager(tmp_path).restore(build(lr=0.5))
    assert "in place of" not in caplog.text


@pytest.mark.parametrize(
    ("generator", "seeds", "warns"),
    [
        (lambda: None, (0, 0), True),
        (RandomState, (0, 0), False),
        (torch.get_rng_state, (0, 0), False),
        (lambda: None, (1, 2), False),
    ],
)
def test_draws_that_would_repeat_are_named(tmp_path, caplog, generator, seeds, warns):
    checkpoints = CheckpointManager(tmp_path)
    for step, seed in enumerate(seeds):
        torch.manual_seed(seed)
        torch.rand(100 * step)
        checkpoints.save({"other": generator(), "step": step}, step).committed.result()
    draws._last_generators.clear()
    torch.manual_seed(seeds[-1])
    checkpoints.restore({"step": 0})
    assert not caplog.messages, "an evaluation repeats nothing"
    checkpoints.restore({"other": generator(), "step": 0})
    assert ("runtime.RandomState()" in caplog.text) == warns
