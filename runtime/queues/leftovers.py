"""Keep the items of a cancelled get in its process, if the queue's owner has returned meanwhile."""

from __future__ import annotations

import sys
from itertools import count

from runtime.queues.messages import (
    ConfirmDelivery,
    GetItems,
    GetResult,
    GiveBack,
    LeaveLoop,
    QueueRequest,
    SettleLease,
)
from runtime.queues.owner import QueueOwner
from runtime.wire.codec import Encoded, split_payloads

_CONSUMER = "this process"
_get_ids = count(-1, -1)
"""The ids of the gets that are answered here. They are negative, since those of calls are not."""


class Leftovers(QueueOwner):
    """A closed queue in the consumer, so that sizes, leases and versions work as at the owner."""

    def __init__(self, name: str) -> None:
        super().__init__(name, size=sys.maxsize)
        self.close()

    def take(self, request: GetItems) -> tuple[int, GetResult, list[Encoded]] | None:
        """Return the id, the result and the items of a get, or None if there is no item for it."""
        get_id = next(_get_ids)
        answer = self.get(request, _CONSUMER, get_id)
        if answer.exception() is not None:
            return None
        if not (request.lease or request.is_loop):
            self.confirm_delivery(_CONSUMER, get_id)
        result, items = split_payloads(answer.result(), GetResult)
        return get_id, result, items

    def settle(self, request: QueueRequest[None]) -> bool:
        """Carry out a request if it concerns a get from here. Return whether it does."""
        match request:
            case SettleLease(get_id, place, is_acknowledged) if get_id < 0:
                self.settle_lease(_CONSUMER, get_id, place, is_acknowledged)
            case GiveBack(get_id) if get_id < 0:
                self.give_back(_CONSUMER, get_id)
            case ConfirmDelivery(get_id) if get_id < 0:
                self.confirm_delivery(_CONSUMER, get_id)
            case LeaveLoop(get_id, first_unused) if get_id < 0:
                self.leave_loop(_CONSUMER, get_id, first_unused)
            case _:
                return False
        return True
