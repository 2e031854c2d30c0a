"""Serve a queue's owner over RPC: decode each request, call the owner, and encode the answer."""

from __future__ import annotations

from collections.abc import Sequence

from runtime.base.messages import encode
from runtime.base.wait_records import QueueLevel
from runtime.calls.directory import get_actor_name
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
        self._endpoint = endpoint
        self._own_peer = endpoint.peer
        # These two dicts serve as ordered sets of the processes that have ever put and got.
        self._producers: dict[str, None] = {}
        self._consumers: dict[str, None] = {}
        endpoint.export(method, self._handle_request, raw=True)
        endpoint.add_death_callback(owner.handle_loss)

    @property
    def is_read_by_owner(self) -> bool:
        """Return whether the owner's own process has ever asked for items."""
        return self._own_peer in self._consumers

    def list_levels(self) -> list[QueueLevel]:
        """Return the level of the queue, or nothing if it has ended. Any thread may ask."""
        has_ended = self.owner.closed and self.owner.drained.is_set()
        if has_ended or not self._endpoint.running:
            return []
        producers = _list_actor_names(self._producers)
        consumers = _list_actor_names(self._consumers)
        return [self.owner.measure_level(get_actor_name(self._own_peer), producers, consumers)]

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
                    self._producers[call.peer] = None
                    answer = await owner.put(request, items)
                case GetItems():
                    self._consumers[call.peer] = None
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


def _list_actor_names(peers: dict[str, None]) -> tuple[str, ...]:
    """Return the actors of these processes. One that was restarted is named once."""
    return tuple(dict.fromkeys(map(get_actor_name, peers.copy())))
