"""Tell the user of metrics that have become NaN or infinite, once for the whole job.

Each agent sends what `reports.py` has found to the master's agent. That agent collects the events
of all hosts for a moment, so that the screen gets one line and not one for each rank.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.base.concurrency import aio
from runtime.base.messages import decode, encode
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.diagnosis.escaping import escape_for_terminal
from runtime.errors import RuntimeFault
from runtime.status.history.event_log import JobEvent
from runtime.status.history.non_finite import fold_non_finite_events

_ANNOUNCE_METHOD = "agent.announce_non_finite"
_ANNOUNCE_TIMEOUT_S = 0.5
_FOLD_WINDOW_S = 1.5
"""How long the master waits for the other ranks' NaN. Agents read the reports once a second."""


class NonFiniteAnnouncer(aio.Service):
    """Tells the user, through `show`, of metrics that have become NaN or infinite."""

    def __init__(
        self, endpoint: Endpoint, get_master: Callable[[], PeerAddress], show: Callable[[str], None]
    ) -> None:
        super().__init__("non-finite metrics")
        self._endpoint = endpoint
        self._get_master = get_master
        self._show = show
        self._sending: set[asyncio.Task[None]] = set()
        self._collected: list[JobEvent] = []
        self._shown: set[tuple[str, int | None, str]] = set()
        """The role, incarnation and metric of each event that has been on the screen."""
        endpoint.export(_ANNOUNCE_METHOD, self._receive)

    def announce(self, events: list[JobEvent]) -> None:
        """Have "not finite" events of this host shown soon."""
        if self.running and self._get_master().peer != self._endpoint.peer:
            task = self.spawn(self._send_to_master(events), "send")
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)
        else:
            self._collect(events)

    async def wait_until_sent(self) -> None:
        """Wait until the master has this host's events, or has not answered in time."""
        if self._sending:
            await asyncio.wait(self._sending)

    async def _send_to_master(self, events: list[JobEvent]) -> None:
        try:
            await self._endpoint.call(
                self._get_master(), _ANNOUNCE_METHOD, (encode(events),), timeout=_ANNOUNCE_TIMEOUT_S
            )
        except (RuntimeFault, TimeoutError):
            # Announce the events from here. The user may then see a second line, which is better
            # than none.
            self._collect(events)

    async def _receive(self, data: object) -> None:
        self._collect(decode(data, list[JobEvent]))

    def _collect(self, events: list[JobEvent]) -> None:
        is_first = not self._collected
        self._collected += events
        if not self.running:
            self._show_collected()
        elif is_first:
            self.spawn(self._show_after_window(), "show")

    async def _show_after_window(self) -> None:
        await asyncio.sleep(_FOLD_WINDOW_S)
        self._show_collected()

    def _show_collected(self) -> None:
        new_events = [event for event in self._collected if _identify(event) not in self._shown]
        self._collected = []
        self._shown.update(map(_identify, new_events))
        for event in fold_non_finite_events(new_events):
            self._show(escape_for_terminal(event.text))

    async def _on_close(self) -> None:
        self._show_collected()


def _identify(event: JobEvent) -> tuple[str, int | None, str]:
    return event.role, event.incarnation, event.metric
