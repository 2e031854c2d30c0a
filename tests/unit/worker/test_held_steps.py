"""A stopped rank of torchrun waits for the write of its step, unless it is to be restarted."""

from types import SimpleNamespace

import pytest

from runtime.base.concurrency.futures import SafeFuture
from runtime.base.user_program import background_saves, program
from runtime.control import public
from runtime.processes import proctable
from runtime.worker.adopted import held_steps


@pytest.mark.parametrize("is_reported_late", [False, True])
@pytest.mark.parametrize(
    ("other_exit_code", "restart_count", "waits"),
    [(137, 0, False), (1, 0, False), (1, 1, True), (None, 0, True), (143, 0, True), (0, 0, True)],
)
def test_only_a_failure_with_a_restart_left_spares_the_wait(
    monkeypatch, other_exit_code, restart_count, waits, is_reported_late
):
    """Rank 1 is gone at the stop if it has an exit code. Rank 0 raises because of the stop."""

    def list_actors(*_):
        codes = answers.pop(0)
        return [SimpleNamespace(name=f"t-{rank}", code=code) for rank, code in enumerate(codes)]

    writes = []
    answers = [(None, other_exit_code)]
    if is_reported_late:
        answers = [(None, None), (1, None), (1, other_exit_code)]
    monkeypatch.setattr(proctable, "is_gone", lambda pid: pid == 11 and other_exit_code is not None)
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "1")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(restart_count))
    monkeypatch.setattr(public, "ask_sync", list_actors)
    monkeypatch.setattr(program, "find_exit_code", lambda: None)
    monkeypatch.setattr(background_saves, "write_held_steps", writes.append)
    monkeypatch.setattr(held_steps, "_is_stopped_for_restart", SafeFuture())
    monkeypatch.delattr("sys.last_value", raising=False)
    stop_request = SimpleNamespace(is_requested=True, redirect_to=lambda _: None)

    held_steps._note_cause_of_stop({"t-0": 10, "t-1": 11})
    held_steps.wait_for_held_steps(SimpleNamespace(_stop_request=stop_request))

    assert bool(writes) == waits
