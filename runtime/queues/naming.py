"""Where a queue is: one living process owns its name, which the job's directory keeps."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from runtime.calls.context import Context
from runtime.calls.directory import PeerAddress
from runtime.errors import Closed, MisuseError
from runtime.queues.owner import QueueServer

logger = logging.getLogger(__name__)


class QueueName:
    """The name of one queue, which its owner serves as `method`. On the loop."""

    def __init__(self, context: Context, name: str, method: str) -> None:
        self._context, self._name, self._method = context, name, method

    async def find(self) -> PeerAddress:
        """Its owner; waits until there is one. Raises `Closed` where there will be none."""
        found = await self._ask("lookup")
        if found["value"] is None:
            raise Closed(f"queue {self._name!r} is closed and empty, and its owner has returned")
        return PeerAddress(*found["value"])

    async def own(self) -> None:
        """Make this process its owner. Raises `MisuseError` if another living one is."""
        endpoint = self._context.endpoint
        try:
            await self._ask("register", value=list(endpoint.address))
        except MisuseError:
            endpoint.unexport(self._method)  # so that this one may be when that is dead
            raise

    async def hand_over(self, served: QueueServer) -> None:
        """The program that owns it has returned: nobody may put any more, and what is there is still given to consumers. Who
        asks later hears of the end."""
        owner = served.owner
        owner.close("is closed: the program that owned it has returned")
        try:
            await owner.drained.wait()
            await self._ask("register", value=None, last=True)
        except asyncio.CancelledError:
            # An owner that reads from its queue has chosen to leave the rest.
            if not served.read_here and (left := owner.statistics()["depth"]):
                logger.warning(
                    "%d items of queue %r are lost: nobody has got them", left, self._name
                )
            raise

    async def _ask(self, op: str, **more: Any) -> Any:
        control = self._context.control
        if control is None:
            raise MisuseError(
                "this process has no control plane: it was not started as part of a job"
            )
        return await control.ask("directory", {"op": op, "name": f"queue:{self._name}", **more})
