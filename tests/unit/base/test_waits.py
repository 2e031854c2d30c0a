"""Waits can be listed, with what they wait for."""

import threading
from dataclasses import replace
from functools import partial

from runtime.base import waits
from runtime.base.wait_records import OpenWait, complete_waits
from runtime.base.waits import Wait


def test_a_wait_is_described_only_on_request_and_while_it_lasts():
    with Wait(lambda: 1 / 0):
        pass
    assert waits.list_open_waits() == []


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
