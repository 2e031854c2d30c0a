"""Call several members with the same large arguments, and send these only once to each host.

The first member of another host acts as a relay for the others there (see `relay`). If the relay
dies, the others are called directly. One that had already got the call then runs it a second time.
That does weights no harm.

A state dict arrives in one call: it is copied once into shared memory, and every receiver gets
views of it. Buckets would save memory only for a receiver that keeps none of them. Without shared
memory, the weights go through the sockets.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

from runtime.calls import submit
from runtime.calls.discovery.locator import PING
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.group_calls.gather import GroupAnswers, is_callee_lost
from runtime.calls.outgoing import CallOptions, OutgoingCall, measure_size
from runtime.calls.serving import relay
from runtime.errors import Closed
from runtime.job import ActorInfo
from runtime.wire import codec

MIN_RELAYED_BYTES = 1024**2
"""A smaller payload goes to each member directly."""

_ENCODED_EMPTY_ARGUMENTS = codec.encode_arguments(())

_HostMembersByIndex = dict[int, ActorInfo]
"""The members on one host, by their index in the group."""


class Broadcast:
    """One call of several members with the same arguments. Its methods run on the peer loop."""

    def __init__(
        self,
        endpoint: Endpoint,
        answers: GroupAnswers,
        prepared: submit.PreparedCall,
        calls: list[OutgoingCall],
    ) -> None:
        self._endpoint = endpoint
        self._answers = answers
        self._prepared_call = prepared
        self._calls = calls
        self._hold_placeholders: list[OutgoingCall] = []
        """The placeholders that hold back later calls to members that are behind a relay."""
        self._started_at = endpoint.mailbox.loop.time()

    def start(self, infos: Sequence[ActorInfo]) -> None:
        """Call the members `infos`. Where it saves transfers, one relays within its host."""
        members_by_host = defaultdict[str, _HostMembersByIndex](dict)
        for index, info in enumerate(infos):
            members_by_host[info.host][index] = info
        for host, members in members_by_host.items():
            if self._should_relay(host, members):
                self._relay_after_earlier_calls(members)
            else:
                for index, info in members.items():
                    self._call_member_directly(index, info)

    def on_done(self, future: Future[Any]) -> None:
        """Let the later calls leave that this broadcast has held back, since nobody awaits it now.

        This runs on any thread.
        """
        with contextlib.suppress(Closed):
            self._endpoint.mailbox.run(self._release_held_back_calls, self._hold_placeholders, {})

    def _should_relay(self, host: str, members: _HostMembersByIndex) -> bool:
        """Return whether the members on `host` are to get the call through one of them."""
        endpoint = self._endpoint
        is_small = measure_size(*self._prepared_call.payload) < MIN_RELAYED_BYTES
        if len(members) == 1 or is_small or not endpoint.directory:
            return False
        own_role = endpoint.directory.roles().get(endpoint.role, [])
        own_host = next((info.host for info in own_role if info.rank == endpoint.rank), host)
        routes = [endpoint.caller.routes.get_or_create(info.name) for info in members.values()]
        # A ping can follow only calls that have left: see `_relay_after_earlier_calls`.
        return own_host != host and all(route.is_clear() for route in routes)

    def _build_options_with_time_left(self) -> CallOptions:
        """Return the options for a call that is made now, with what is left of the timeout."""
        elapsed_s = self._endpoint.mailbox.loop.time() - self._started_at
        return self._prepared_call.options.shorten_timeout(elapsed_s)

    def _call_member_directly(self, index: int, info: ActorInfo) -> None:
        prepared = self._prepared_call._replace(options=self._build_options_with_time_left())
        callback = self._answers.make_callback(index)
        submit.start_call(self._endpoint, info.name, prepared, callback, self._calls)

    def _relay_after_earlier_calls(self, members: _HostMembersByIndex) -> None:
        """Send the broadcast to a host's relay once all earlier calls to that host have arrived.

        The earlier calls go to each member directly, so the relayed call could overtake them. The
        answer to a ping that follows them shows that they have arrived, even if their handlers
        still run.
        """
        caller = self._endpoint.caller
        parent = self._prepared_call.options.parent
        relay_name, *other_names = [info.name for info in members.values()]
        busy_names = {name for name in other_names if caller.get_load(name)}
        holds = [caller.hold_later_calls(name, parent) for name in other_names]
        self._hold_placeholders += holds
        if not busy_names:
            self._call_relay(members, holds)
            return

        # Until the relay is called, later calls must not reach that member either.
        relay_hold = caller.hold_later_calls(relay_name, parent)
        holds.append(relay_hold)
        self._hold_placeholders.append(relay_hold)

        def on_ping_answer(ping: OutgoingCall, value: Any, error: Exception | None) -> None:
            # An error can be ignored here, since the broadcast will meet it too.
            busy_names.remove(ping.target)
            if not busy_names:
                self._call_relay(members, holds)

        # A ping waits for the send window, so a member that is behind holds the broadcast back.
        options = CallOptions(self._build_options_with_time_left().timeout, parent=parent)
        ping = submit.PreparedCall(PING, _ENCODED_EMPTY_ARGUMENTS, options)
        for name in list(busy_names):
            submit.start_call(self._endpoint, name, ping, on_ping_answer, self._calls)

    def _call_relay(self, members: _HostMembersByIndex, holds: list[OutgoingCall]) -> None:
        """Have the first member on a host pass the call on to all members there.

        The later calls that `holds` keep back may leave when that member answers.
        """
        method, payload, _ = self._prepared_call
        options = self._build_options_with_time_left()
        infos = list(members.values())
        names = [info.name for info in infos]

        request = relay.pack_request(method, names, options, payload)
        relay_options = options._replace(retry=0, unpack=partial(relay.unpack_answers, infos))
        prepared = submit.PreparedCall(relay.RELAY, request, relay_options)
        callback = partial(self._on_relay_answer, members, holds)
        submit.start_call(self._endpoint, names[0], prepared, callback, self._calls)

    def _on_relay_answer(
        self,
        members: _HostMembersByIndex,
        holds: list[OutgoingCall],
        _relay_call: OutgoingCall,
        outcomes: Any,
        error: Exception | None,
    ) -> None:
        """Record the answers of a host's members, or call them directly if their relay was lost."""
        replacements = {}
        if error is None:
            for index, (result, member_error) in zip(members, outcomes, strict=True):
                self._answers.record(index, result, member_error)
        elif is_callee_lost(error):
            to_call = list(members.items())
            # Without `retry`, the lost relay's own part of the broadcast has failed for good.
            if not self._prepared_call.options.retry:
                relay_index, _ = to_call.pop(0)
                self._answers.record(relay_index, None, error)
            for index, info in to_call:
                self._call_member_directly(index, info)
            replacements = {call.target: call for call in self._calls}
        else:
            for index in members:
                self._answers.record(index, None, error)
        self._release_held_back_calls(holds, replacements)

    def _release_held_back_calls(
        self, holds: Sequence[OutgoingCall], replacements: dict[str, OutgoingCall]
    ) -> None:
        """Send the calls that were held back until the relayed broadcast had ended.

        If the broadcast must be repeated to a member, its call in `replacements` is sent first.
        """
        for hold in holds:
            hold.route.end_broadcast(hold, replacements.get(hold.route.name))
