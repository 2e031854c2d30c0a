"""A producer gets one receipt for each of its items that has left the queue."""

from __future__ import annotations

import asyncio

import pytest

from runtime.queues.messages import GetItems, PutItems, Receipts
from runtime.queues.owner import QueueOwner
from runtime.queues.receipts import ProducerAccount
from runtime.wire.codec import Encoded, split_payloads

pytestmark = pytest.mark.looptime

ITEM = Encoded(b"x", [])


def open_account() -> ProducerAccount:
    return ProducerAccount("producer", lambda _: None)


async def fetch_receipts(account: ProducerAccount) -> list[int]:
    receipts, _ = split_payloads(await account.wait_for_receipts(0), Receipts)
    return receipts.numbers


async def test_one_get_releases_the_items_of_several_producers_and_versions():
    owner = QueueOwner("q", 100)
    one = open_account()
    other = open_account()
    await owner.put(PutItems(None, first=0), [ITEM, ITEM], one)
    await owner.put(PutItems(None, first=2), [ITEM], other)
    await owner.put(PutItems(None, is_group=True, first=2), [ITEM, ITEM], one)
    await owner.put(PutItems(7, first=4), [ITEM], one)
    await owner.put(PutItems(None, first=6), [ITEM, ITEM], one)
    await owner.get(GetItems(1, 7, None, False), "reader", 1)
    owner.confirm_delivery("reader", 1)

    assert await fetch_receipts(one) == [0, 1, 2, 3, 4, 6]
    assert await fetch_receipts(other) == [2]
    assert (one.unversioned_count, other.unversioned_count) == (1, 0)


async def test_a_put_that_waits_for_its_reader_hides_no_receipt_of_the_next_item():
    account = open_account()
    account.follow_handover(0, lambda _: None)
    account.release(0, 2, 2, 7)
    assert await fetch_receipts(account) == [0, 1]


async def test_only_a_producer_that_pauses_waits_for_its_reader_again():
    account = open_account()
    assert account.is_quiet
    account.follow_handover(0, lambda _: None)
    account.release(0, 1, 1, 7)
    assert not account.is_quiet
    await asyncio.sleep(0.02)
    assert account.is_quiet
