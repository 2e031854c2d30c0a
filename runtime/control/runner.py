"""Runs one machine: hands it what comes in, wakes it when something is due, passes its effects on.

One turn of the driver: is the machine's `deadline()` past? then `tick`. Is something in the inbox? then
hand over one entry. Neither: wait for the inbox, at most until the deadline. The clock is read in every
turn: a driver that only waits for the inbox with a timeout never ticks while the inbox is busy.

What effects mean is up to the `perform` callback; what machines decide is up to them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial

from runtime.base.aio import Service
from runtime.control.state_machine import CallId, Effect, Fail, Message, Runnable
from runtime.errors import RuntimeFault

logger = logging.getLogger(__name__)

_TURNS_PER_PASS = 64
"""Turns taken before other tasks of the event loop have theirs."""

_STEP_S = 1e-6

_Entry = Callable[[float], list[Effect]]
"""Something to hand to the machine, given the time."""


class StateMachineRunner(Service):
    """The asyncio side of one machine.

    `perform` is called on the loop's thread with each effect, in order; it must neither block nor
    raise. `clock` gives the machine's `now` in seconds (default: the loop's clock) and must advance
    at the loop's pace.
    """

    def __init__(
        self,
        machine: Runnable,
        perform: Callable[[Effect], None],
        *,
        clock: Callable[[], float] | None = None,
        name: str = "driver",
    ) -> None:
        super().__init__(name)
        self._machine, self._perform, self._clock = machine, perform, clock
        self._inbox: deque[_Entry] = deque()
        self._arrived = asyncio.Event()

    @property
    def machine(self) -> Runnable:
        """The machine: to be read between turns, never to be changed."""
        return self._machine

    def handle(self, message: Message, call: CallId | None = None, *, wake: bool = True) -> None:
        """Post a message. An error of ours that the machine raises becomes a `Fail` of `call`. Without `wake` it
        waits for the next turn."""
        (self._post if wake else self._inbox.append)(partial(self._handle, message, call))

    def cancel(self, call: CallId) -> None:
        """Post that the caller gave up."""
        self._post(partial(self._machine.cancel, call))

    def _post(self, entry: _Entry) -> None:
        self._inbox.append(entry)
        self._arrived.set()

    async def _on_start(self) -> None:
        self.serve(self._turn_forever(), "turns")

    async def _turn_forever(self) -> None:
        clock = self._clock or asyncio.get_running_loop().time
        turns = 0
        while True:
            now = clock()
            due = self._machine.get_deadline()
            ticks = due is not None and due <= now
            if ticks:
                self._perform_all(self._machine.tick(now))
            if self._inbox:
                self._perform_all(self._inbox.popleft()(now))
            elif not ticks:
                # No less than a step: of a fake clock, rounding may leave less than it ever moves by.
                await self._wait(None if due is None else max(due - now, _STEP_S))
                turns = 0
                continue
            turns += 1
            if turns % _TURNS_PER_PASS == 0:
                await asyncio.sleep(0)

    async def _wait(self, seconds: float | None) -> None:
        self._arrived.clear()
        try:
            async with asyncio.timeout(seconds):
                await self._arrived.wait()
        except TimeoutError:
            pass  # The deadline: the next turn ticks.

    def _handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        try:
            return self._machine.handle(message, call, now)
        except RuntimeFault as error:
            if call is None:
                logger.warning("%s refused %s: %s", self._name, message.get("op"), error)
                return []
            return [Fail(call, error)]

    def _perform_all(self, effects: list[Effect]) -> None:
        for effect in effects:
            self._perform(effect)
