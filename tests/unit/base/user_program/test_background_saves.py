"""Which failed saves a process has not been told of."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from runtime.agent.exits import read_unsaved_steps
from runtime.base.user_program import background_saves
from runtime.worker.unsaved_steps import keep_file_up_to_date


@pytest.fixture(autouse=True)
def no_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_saves, "_tracked_saves", {})


def save(owner: object, step: int) -> Future[None]:
    written: Future[None] = Future()
    background_saves.remember(owner, f"/{owner}", step, written)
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


def test_the_agent_reads_the_newest_save_of_each_path_that_is_not_seen_to_its_end(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(background_saves, "_listeners", [])
    address = f"ipc://{tmp_path}/worker"
    keep_file_up_to_date(address)
    save("a", 1).set_exception(OSError("disk full"))
    assert read_unsaved_steps(address) == [("/a", 1, "disk full")]
    later = save("a", 2)
    other = save("b", 3)
    assert read_unsaved_steps(address) == [("/a", 2, ""), ("/b", 3, "")]
    later.set_result(None)
    other.set_exception(OSError("disk full"))
    background_saves.take_failures("b")
    assert read_unsaved_steps(address) == []


def test_what_is_still_being_written_is_no_failure_yet() -> None:
    written = save("a", 7)
    assert background_saves.find_unfinished("a") == {written: 7}
    assert background_saves.find_unfinished("b") == {}
    assert background_saves.find_unseen_failure() is None
    written.set_result(None)
    assert background_saves.find_unfinished("a") == {}
