"""Tell the job that an agent has died, so that nobody waits for its heartbeats.

The agent leaves a `Notice` with its guard (`processes/reaper.py`). The guard sends it only once it
has reaped the agent and all that the agent started. That is evidence; a broken connection is none.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.errors import RuntimeFault
from runtime.transport.address import Address
from runtime.transport.security import Security
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport

METHOD = "control.agent_died"

_SEND_S = 2.0
"""An agent that has not heard of it by then is left to the heartbeat timeout."""


class Notice(NamedTuple):
    """Whom to tell of the death of `agent`.

    `ends_job` says that it was a master whom nobody can replace.
    """

    agent: str
    recipients: list[PeerAddress]
    ends_job: bool


class Sender(NamedTuple):
    """Sends a notice from the IP address `host`. The other fields are those of an `Assignment`."""

    notice: Notice
    host: str
    security: tuple[bytes, bytes, frozenset[bytes]] | None
    port_range: tuple[int, int] | None

    def send(self, cause: str) -> None:
        """Tell each recipient that can be reached. This runs in the guard."""
        with suppress(RuntimeFault, OSError):
            asyncio.run(self._send(cause))

    async def _send(self, cause: str) -> None:
        keys = Security(*self.security) if self.security else None
        settings = SocketSettings(security=keys, ports=self.port_range, accept_from=(self.host,))
        address = str(Address("tcp", self.host))
        transport = ZmqTransport(f"@guard{self.notice.agent}", address, settings)
        arguments = (self.notice.agent, cause, self.notice.ends_job)
        async with Endpoint(transport) as endpoint:
            calls = [
                endpoint.call(recipient, METHOD, arguments, timeout=_SEND_S)
                for recipient in self.notice.recipients
            ]
            await asyncio.gather(*calls, return_exceptions=True)
