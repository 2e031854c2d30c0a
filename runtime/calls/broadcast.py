"""Calls of several members with the same large arguments: those of another host get them from one of them (see `relay`).

If that one dies, the others are called directly; one that had its call before is called once more.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

from runtime.calls import gather, submit
from runtime.calls.endpoint import PING, Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import CallOptions, OutgoingCall, measure_size
from runtime.calls.relay import RELAY
from runtime.errors import Closed, PeerLostError, RemoteError, RuntimeFault
from runtime.job import ActorInfo
from runtime.wire import codec
from runtime.wire.codec import Encoded

LEAST_BYTES = 1024**2
"""Smaller payloads go to each member directly."""

_NO_ARGUMENTS = codec.encode_arguments(())


class Broadcast:
    """One call of several members, `together`, with the same arguments. On the loop."""

    def __init__(
        self,
        endpoint: Endpoint,
        together: gather.GroupAnswers,
        request: submit.PreparedCall,
        calls: list[OutgoingCall],
    ) -> None:
        self._endpoint, self._together = endpoint, together
        self._request, self._calls = request, calls
        self._held: list[OutgoingCall] = []
        self._begun = endpoint.mailbox.loop.time()

    def start(self, infos: Sequence[ActorInfo]) -> None:
        """Make the calls."""
        hosts = defaultdict[str, dict[int, ActorInfo]](dict)
        for place, info in enumerate(infos):
            hosts[info.host][place] = info
        for host, members in hosts.items():
            if self._worth_it(host, members):
                self._relay_in_order(members)
            else:
                for place, info in members.items():
                    self._call(place, info)

    def _worth_it(self, host: str, members: dict[int, ActorInfo]) -> bool:
        endpoint = self._endpoint
        if (
            len(members) == 1
            or measure_size(*self._request[1]) < LEAST_BYTES
            or not endpoint.directory
        ):
            return False
        ours = endpoint.directory.roles().get(endpoint.role, [])
        here = next((info.host for info in ours if info.rank == endpoint.rank), host)
        routes = [endpoint.caller.routes.to(info.name) for info in members.values()]
        # A ping can follow only calls that have left: see `_relay_in_order`.
        return here != host and all(route.is_clear() for route in routes)

    def _call(self, place: int, info: ActorInfo) -> None:
        """Call one member directly."""
        request = self._request._replace(options=self.options)
        submit.start_call(
            self._endpoint, info.name, request, self._together.member(place), self._calls
        )

    @property
    def options(self) -> CallOptions:
        """Of a call that is made now."""
        options = self._request[2]
        if options.timeout is None:
            return options
        left = options.timeout - (self._endpoint.mailbox.loop.time() - self._begun)
        return options._replace(timeout=max(0.0, left))

    def over(self, future: Future[Any]) -> None:
        """Nobody waits for it any more. On any thread."""
        with contextlib.suppress(Closed):
            self._endpoint.mailbox.run(self._lift, self._held, {})

    def _lift(self, held: Sequence[OutgoingCall], again: dict[str, OutgoingCall]) -> None:
        """What comes after it may leave, behind the calls that were made `again`."""
        for one in held:
            one.route.over(one, again.get(one.route.name))

    def _relay_in_order(self, members: dict[int, ActorInfo]) -> None:
        """Start the relay of a host once the earlier calls of its members have arrived.

        Those go by another way, and must not be overtaken. The answer to a ping that follows them
        says that they are there, while their handlers may go on for long.
        """
        caller = self._endpoint.caller
        within = self.options.parent
        first, *others = [info.name for info in members.values()]
        behind = {name for name in others if caller.load(name)}
        held = [caller.hold(name, within) for name in others]
        self._held += held
        if not behind:
            self._relay(members, held)
            return
        # Until the relay's call is made, later calls must not reach the first member either.
        held.append(caller.hold(first, within))
        self._held.append(held[-1])

        def arrived(ping: OutgoingCall, value: Any, error: Exception | None) -> None:
            # What a ping has failed with, the broadcast will meet too.
            behind.remove(ping.target)
            if not behind:
                self._relay(members, held)

        # A member that is behind with its calls holds the broadcast back: the ping waits for room.
        options = CallOptions(self.options.timeout, parent=within)
        ping = submit.PreparedCall(PING, _NO_ARGUMENTS, options)
        for name in list(behind):
            submit.start_call(self._endpoint, name, ping, arrived, self._calls)

    def _relay(self, members: dict[int, ActorInfo], held: list[OutgoingCall]) -> None:
        """Have the first member of a host call all of them. Then let go of `held`."""
        method, parcel, _ = self._request
        options = self.options
        names = [info.name for info in members.values()]

        def told(call: OutgoingCall, value: Any, error: Exception | None) -> None:
            again = {}
            if error is None:
                for place, (result, failure) in zip(members, value, strict=True):
                    self._together.record(place, result, failure)
            elif isinstance(error, PeerLostError) and not isinstance(error, RemoteError):
                others = list(members.items())
                if not options.retry:
                    self._together.record(others.pop(0)[0], None, error)
                for place, info in others:
                    self._call(place, info)
                again = {call.target: call for call in self._calls}
            else:
                for place in members:
                    self._together.record(place, None, error)
            self._lift(held, again)

        head = [method, names, options.retry, options.idempotent]
        relay_options = options._replace(retry=0, unpack=partial(_unpack_answers, members))
        request = submit.PreparedCall(RELAY, codec.join_payloads(head, [parcel]), relay_options)
        submit.start_call(self._endpoint, names[0], request, told, self._calls)


def _unpack_answers(
    members: dict[int, ActorInfo], gathered: Encoded
) -> list[tuple[Any, Exception | None]]:
    """Return the result and the error of each member, from the answer of their relay."""
    failed_peers, items = codec.split_payloads(gathered)
    answers: list[tuple[Any, Exception | None]] = []
    for info, failed_peer, item in zip(members.values(), failed_peers, items, strict=True):
        try:
            if failed_peer:
                error = codec.decode_error(*item, peer=failed_peer, role=info.role, rank=info.rank)
                answers.append((None, error))
            else:
                answers.append((codec.decode(*item), None))
        except RuntimeFault as unreadable:
            answers.append((None, unreadable))
    return answers
