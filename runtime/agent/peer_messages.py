"""Declare the requests that workers and programs send to an agent (`admin_server.py`)."""

from __future__ import annotations

from runtime.base.messages import Request
from runtime.status.messages import StatusRequest

METHOD = "agent.ask"
"""The method that an agent exports for these requests."""


class ReservePort(Request[int], tag="reserve port"):
    """Asks for a free port in `range(low, high)`, which the agent holds until `ReleasePort`."""

    low: int
    high: int


class ReleasePort(Request[None], tag="release port"):
    """Ends the reservation of a port."""

    port: int


class GetLastLines(Request[list[str]], tag="last lines"):
    """Asks for the last output of the newest failed process of an actor."""

    actor: str


PeerRequest = ReservePort | ReleasePort | GetLastLines | StatusRequest
