"""A stopped rank of torchrun waits for the write of its step, unless it is to be restarted."""

from types import SimpleNamespace

import pytest

from runtime.base.concurrency.futures import SafeFuture
from runtime.base.user_program import background_saves, program
from runtime.control import public
from runtime.worker.adopted import held_steps


@pytest.mark.parametrize(
    ("other_exit_code", "restart_count", "waits"),
    [(137, 0, False), (1, 0, False), (1, 1, True), (None, 0, True), (143, 0, True), (0, 0, True)],
)
def test_only_a_failure_with_a_restart_left_spares_the_wait(
    monkeypatch, other_exit_code, restart_count, waits
):
    writes = []
    actors = [SimpleNamespace(code=None), SimpleNamespace(code=other_exit_code)]
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "1")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(restart_count))
    monkeypatch.setattr(public, "ask_sync", lambda *_: actors)
    monkeypatch.setattr(program, "find_exit_code", lambda: None)
    monkeypatch.setattr(background_saves, "write_held_steps", writes.append)
    monkeypatch.setattr(held_steps, "_is_stopped_for_restart", SafeFuture())
    monkeypatch.setattr(held_steps, "_EXIT_REPORT_DELAY_S", 0)
    monkeypatch.delattr("sys.last_value", raising=False)
    stop_request = SimpleNamespace(is_requested=True, redirect_to=lambda _: None)

    held_steps.note_cause_of_stop()
    held_steps.wait_for_held_steps(SimpleNamespace(_stop_request=stop_request))

    assert bool(writes) == waits
