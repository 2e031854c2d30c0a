"""Test the limit on how many handlers run at once."""

from __future__ import annotations

from typing import Any

from runtime.calls.handlers.incoming import CLOSED, ConcurrencyLimit, IncomingCall


def incoming(id: int = 1) -> IncomingCall:
    nothing: Any = None
    return IncomingCall(nothing, id, nothing, 0, None, nothing)


def test_a_limit_starts_in_order_and_no_more_than_it_allows() -> None:
    limit = ConcurrencyLimit(2)
    calls = [incoming() for _ in range(3)]
    for call in calls:
        limit.enqueue(call)
    for call in calls[:2]:
        assert limit.find_startable() is call
        assert limit.start(call)
    assert limit.find_startable() is None
    limit.finish(calls[0])
    assert limit.find_startable() is calls[2]
    assert len(limit) == 1


def test_a_call_is_claimed_by_one_only() -> None:
    limit = ConcurrencyLimit(1)
    call = incoming()
    limit.enqueue(call)
    assert limit.claim(call)
    assert not limit.start(call)
    assert not limit.claim(call)
    assert limit.holder is None
    assert limit.find_startable() is None


def test_a_call_that_is_closed_just_before_a_thread_starts_it_stays_closed() -> None:
    limit = ConcurrencyLimit(1)
    call = incoming()
    limit.enqueue(call)
    call.state = CLOSED
    assert limit.start(call)
    assert call.state == CLOSED
