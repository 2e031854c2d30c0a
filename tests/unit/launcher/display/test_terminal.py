"""Which further signals kill a job that is being stopped."""

import asyncio
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1
from types import SimpleNamespace

import pytest

from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.display import terminal

pytestmark = pytest.mark.looptime


async def send_signals(monkeypatch, *signals_and_pauses):
    """Return whether each signal that has counted has killed the job, and the printed lines."""
    forces = []
    lines = []
    launcher = SimpleNamespace(
        options=LaunchOptions(),
        is_first=True,
        is_waiting_for_save=False,
        stop=lambda reason, code, force, grace_s: forces.append(force),
    )
    console = SimpleNamespace(write=lambda stream, data: lines.append(data.decode()))
    monkeypatch.setattr(terminal, "Console", lambda: console)
    screen = terminal._Terminal(launcher, None)
    for item in signals_and_pauses:
        if isinstance(item, float):
            await asyncio.sleep(item)
        else:
            screen._handle_stop_signal(item)
    return forces, lines


@pytest.mark.parametrize(
    ("signals_and_pauses", "kills"),
    [
        pytest.param([SIGHUP, SIGHUP, 60.0, SIGHUP], False, id="a closed terminal"),
        pytest.param([SIGHUP, 9.0, SIGTERM], False, id="tmux at a shutdown"),
        pytest.param([SIGTERM, 0.1, SIGTERM], False, id="timeout"),
        pytest.param([SIGINT, 60.0, SIGHUP, 0.1, SIGTERM], False, id="a logout after Ctrl-C"),
        pytest.param([SIGUSR1, 60.0, SIGTERM, SIGUSR1], False, id="a scheduler"),
        pytest.param([SIGTERM, 5.0, SIGTERM], True, id="a later SIGTERM"),
        pytest.param([SIGTERM, 1.5, SIGTERM, 1.5, SIGTERM], True, id="SIGTERM in a loop"),
        pytest.param([SIGINT, SIGINT], True, id="Ctrl-C twice"),
        pytest.param([SIGINT, SIGQUIT], True, id="Ctrl-backslash"),
        pytest.param([SIGUSR1, SIGINT], True, id="Ctrl-C after a scheduler"),
    ],
)
async def test_only_a_signal_that_insists_kills(monkeypatch, signals_and_pauses, kills):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    forces, _ = await send_signals(monkeypatch, *signals_and_pauses)
    assert forces == ([False, True] if kills else [False])


async def test_no_sigterm_of_slurm_kills(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    forces, _ = await send_signals(monkeypatch, SIGTERM, 60.0, SIGTERM)
    assert forces == [False]


@pytest.mark.parametrize("number", [SIGHUP, SIGINT, SIGTERM, SIGUSR1])
async def test_each_signal_announces_the_same_times(monkeypatch, number):
    _, (line,) = await send_signals(monkeypatch, number)
    assert "60 s to exit" in line
    assert "while it progresses" in line
