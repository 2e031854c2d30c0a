"""Lanes: what bounds how many handlers run at once."""

from __future__ import annotations

from typing import Any

from runtime.calls.incoming import ConcurrencyLimit, IncomingCall


def incoming(id: int = 1) -> IncomingCall:
    nothing: Any = None
    return IncomingCall(nothing, id, nothing, 0, None, nothing)


def test_a_lane_starts_in_order_and_no_more_than_its_limit() -> None:
    lane = ConcurrencyLimit(2)
    calls = [incoming() for _ in range(3)]
    for call in calls:
        lane.queue(call)
    for call in calls[:2]:
        assert lane.next() is call
        assert lane.start(call)
    assert lane.next() is None
    lane.finish(calls[0])
    assert lane.next() is calls[2]
    assert len(lane) == 1


def test_a_call_is_claimed_by_one_only() -> None:
    lane = ConcurrencyLimit(1)
    call = incoming()
    lane.queue(call)
    assert lane.claim(call)
    assert not lane.start(call)
    assert not lane.claim(call)
    assert lane.holder is None
    assert lane.next() is None
