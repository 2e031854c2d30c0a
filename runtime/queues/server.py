"""Serve a queue's owner over RPC: decode each request, call the owner, and encode the answer."""

from __future__ import annotations

from collections.abc import Sequence

from runtime.base.messages import encode
from runtime.calls.endpoint import Endpoint
from runtime.calls.execution import CallRefused
from runtime.calls.handler_context import get_current_call
from runtime.errors import RuntimeFault
from runtime.queues.messages import (
    CloseQueue,
    ConfirmDelivery,
    GetItems,
    GetQueueStatistics,
    GiveBack,
    PutItems,
    ReturnItems,
    SettleLease,
    decode_queue_request,
)
from runtime.queues.owner import QueueOwner
from runtime.wire import codec
from runtime.wire.codec import Encoded


class QueueServer:
    """Exports a `QueueOwner` as the RPC `method` of `endpoint`.

    Creating it raises `MisuseError` if this process has exported that method already.
    """

    def __init__(self, endpoint: Endpoint, method: str, owner: QueueOwner) -> None:
        self.owner = owner
        self.is_read_by_owner = False
        """True once the owner's own process has asked for items."""
        self._own_peer = endpoint.peer
        endpoint.export(method, self._handle_request, raw=True)
        endpoint.add_death_callback(owner.handle_loss)

    async def _handle_request(self, payload: Encoded) -> Encoded:
        """Carry out one request. Items stay encoded on their way in and out."""
        head, items = codec.split_payloads(payload)
        owner = self.owner
        call = get_current_call()
        answer: object = None
        answer_items: Sequence[Encoded] = ()
        try:
            request = decode_queue_request(head)
            match request:
                case PutItems():
                    answer = await owner.put(request, items)
                case GetItems():
                    self.is_read_by_owner |= call.peer == self._own_peer
                    answer, answer_items = await owner.get(request, call.peer, call.id)
                case ConfirmDelivery():
                    owner.confirm_delivery(call.peer, request.call_id)
                case GiveBack():
                    owner.give_back(call.peer, request.call_id)
                case ReturnItems():
                    owner.return_items(request.groups, items)
                case SettleLease(call_id, place, is_acknowledged):
                    owner.settle_lease(call.peer, call_id, place, is_acknowledged)
                case CloseQueue():
                    owner.close()
                case GetQueueStatistics():
                    answer = owner.compute_statistics()
        except RuntimeFault as error:
            # The caller gets this very error, not a `RemoteError` around it.
            raise CallRefused(error) from None
        return codec.join_payloads(encode(answer), answer_items)
