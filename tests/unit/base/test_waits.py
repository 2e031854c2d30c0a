"""Waits can be listed, and long ones warn once, in one wording."""

import threading
from dataclasses import replace
from functools import partial

from runtime.base import waits
from runtime.base.wait_records import OpenWait, complete_waits
from runtime.base.waits import Wait


def test_a_short_wait_is_never_described(caplog):
    with Wait(lambda: 1 / 0) as wait:
        assert wait.is_open
    assert not wait.is_open
    assert caplog.messages == []


def test_equal_waits_warn_once_while_they_last(caplog):
    with Wait() as first, Wait() as second, Wait() as other:
        first.warn("a", "a, which rank 3 has not sent")
        first.warn("a")
        second.warn("a")
        other.warn("b")
    with Wait() as later:
        later.warn("a")
    assert caplog.messages == [
        "still waiting after 10 s: a, which rank 3 has not sent",
        "still waiting after 10 s: b",
        "still waiting after 10 s: a",
    ]


def test_a_filter_decides_about_the_warning(caplog):
    def let_only_a_warn(wait, log_warning):
        if wait.subject == "a":
            log_warning()

    waits.add_warning_filter(let_only_a_warn)
    try:
        with Wait() as first, Wait() as second:
            first.warn("a")
            second.warn("b")
    finally:
        waits.remove_warning_filter(let_only_a_warn)
    assert caplog.messages == ["still waiting after 10 s: a"]


def test_a_wait_in_the_background_shows_only_through_who_waits_for_its_thread():
    lock = OpenWait("lock", "lock 'a'")
    list_awaited_by_thread = partial(waits.list_awaited_in_background, threading.get_ident())
    with waits.in_background(), Wait(lambda: [lock]):
        assert waits.find_oldest_wait() is None

    with Wait(list_awaited_by_thread, is_task=True):
        assert waits.find_oldest_wait() is None
        # The last of these waits for its own thread.
        with waits.in_background(), Wait(lambda: [lock]), Wait(list_awaited_by_thread):
            (seen,) = waits.list_open_waits()
    assert (seen.what, seen.thread, seen.count) == ("lock 'a'", 0, 1)


def test_the_master_completes_a_workers_waits_and_adds_none():
    own = [OpenWait("barrier", "barrier 'a'", seconds=3, thread=7), OpenWait("call", "f", ("b-0",))]
    at_master = [
        OpenWait("barrier", "barrier 'a'", on=("a-1", "a-2")),
        OpenWait("checkpoint", "the checkpoint of step 1", on=("a-3",)),
    ]
    assert complete_waits(own, at_master) == (replace(own[0], on=("a-1", "a-2")), own[1])


def test_a_wait_that_a_signal_has_kept_from_its_end_does_not_stay():
    wait = Wait(lambda: [OpenWait("lock", "lock 'a'")])
    assert waits.find_oldest_wait()
    del wait
    assert waits.find_oldest_wait() is None
