"""Which failed saves a process has not been told of."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from runtime.base.user_program import background_saves


@pytest.fixture(autouse=True)
def no_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_saves, "_tracked_saves", {})


def save(owner: object, step: int, *, has_writer: bool = True) -> Future[None]:
    written: Future[None] = Future()
    background_saves.remember(owner, step, written, has_writer=has_writer)
    return written


def test_the_first_failure_that_nobody_asked_for_is_found() -> None:
    good, first, second = (save("a", step) for step in (1, 2, 3))
    second.set_exception(OSError("second"))
    good.set_result(None)
    first.set_exception(OSError("first"))
    assert str(background_saves.find_unseen_failure()) == "first"


def test_a_failure_is_told_once_and_to_its_owner_only() -> None:
    for owner in ("a", "b"):
        save(owner, 1).set_exception(OSError(owner))
    assert [str(failure) for failure in background_saves.take_failures("a")] == ["a"]
    assert background_saves.take_failures("a") == []
    assert str(background_saves.find_unseen_failure()) == "b"
    background_saves.take_failures("b")
    assert background_saves.find_unseen_failure() is None


def test_bytes_and_saves_that_wait_for_their_turn_need_the_process() -> None:
    first = save("a", 1)
    save("a", 2)
    save("b", 3, has_writer=False)
    assert background_saves.list_steps_that_need_process() == [2, 3]
    first.set_result(None)
    assert background_saves.list_steps_that_need_process() == [3]


def test_what_is_still_being_written_is_no_failure_yet() -> None:
    written = save("a", 7)
    assert background_saves.find_unfinished("a") == {written: 7}
    assert background_saves.find_unfinished("b") == {}
    assert background_saves.find_unseen_failure() is None
    written.set_result(None)
    assert background_saves.find_unfinished("a") == {}
