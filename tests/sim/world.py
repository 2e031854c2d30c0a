"""Time and a network around one real control plane: one seed decides everything that happens.

The network delays, reorders, doubles and loses messages, also those of processes that are dead by
now. Clients number, repeat and acknowledge their commands as `control.requester` does. At random
moments the master is replaced by one that knows only the plane's dump; and in some worlds a twin,
which is never written down, must do the same at every entry.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import msgpack

from runtime.base.messages import decode, encode
from runtime.control.master import Master
from runtime.control.messages import Command, Envelope, Failed, Withdraw, encode_error
from runtime.control.plane import ControlPlane, LogEntry, LossEntry, build_state_machines
from runtime.control.state_machine import (
    CallId,
    ControlRequest,
    Effect,
    Fail,
    Later,
    Reply,
)
from runtime.errors import RuntimeFault
from tests.sim.referee import HEARTBEAT_TIMEOUT, Referee, Watched, demand

Done = Callable[[Any], None]


class World:
    """One schedule. `check` is called after each entry."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.entries = 0
        self.quiet = False
        """No more faults and no new work: the end is near."""
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self.referee = Referee(lambda: (self.entries + seed) % 256 == 0)
        self.master = self._master()
        self._twin = ControlPlane(build_state_machines("driver")) if seed % 4 == 0 else None
        self.clients: dict[str, Client] = {}
        self.cuts: dict[str, float] = {}
        """By process: until when nothing goes from it to the plane or back."""
        self.beats: dict[str, float] = {}
        self._tick_at: float | None = None
        self.check: Callable[[], None] = lambda: None

    def _master(self) -> Master:
        plane = ControlPlane(
            {n: Watched(n, m, self.referee) for n, m in build_state_machines("driver").items()}
        )
        plane.apply = self._apply
        return Master(plane, HEARTBEAT_TIMEOUT)

    @property
    def job_state(self) -> Any:
        return self.master.plane.state_machines["membership"].machine._job

    # -- time ---------------------------------------------------------------------------------

    def later(self, delay: float, action: Callable[..., None], *args: Any) -> None:
        """Do something `delay` seconds from now."""
        self._sequence += 1
        heapq.heappush(self._queue, (self.now + delay, self._sequence, action, args))

    def chance(self, probability: float) -> bool:
        """Draw; never while the world is quiet."""
        return not self.quiet and self.random.random() < probability

    def until(self, end: float) -> None:
        while self._queue and self._queue[0][0] <= end:
            self.now, _, action, args = heapq.heappop(self._queue)
            action(*args)
        self.now = end

    # -- the plane ----------------------------------------------------------------------------

    def _apply(self, entry: LogEntry) -> list[Effect]:
        self.entries += 1
        if isinstance(entry, LossEntry) and entry.cause == "host unreachable":
            silent = self.now - self.beats.get(entry.peer, 0.0)
            demand(silent > HEARTBEAT_TIMEOUT - 1e-6, entry.peer, "was given up after", silent, "s")
        effects = ControlPlane.apply(self.master.plane, entry)
        if self._twin is not None:
            demand(_plain(effects) == _plain(self._twin.apply(entry)), entry, "twins differ")
        self.referee.at_rest(self.now)
        self.check()
        return effects

    def replace_master(self) -> None:
        state = msgpack.unpackb(msgpack.packb(self.master.plane.dump()), strict_map_key=False)
        self.master = self._master()
        self.master.plane.load(state)
        self.master.take_over({}, self.now)
        self._deliver([])

    def _deliver(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Reply):
                self._travel(effect.call.client, self._answer, effect.call, ["value", effect.value])
            elif isinstance(effect, Fail):
                if not isinstance(effect.error, RuntimeFault):
                    raise effect.error
                self._travel(
                    effect.call.client,
                    self._answer,
                    effect.call,
                    encode(Failed(encode_error(effect.error))),
                )
        due = self.master.get_deadline()
        if due is not None and (self._tick_at is None or due < self._tick_at):
            self._tick_at = due
            self.later(max(0.0, due - self.now) + 1e-9, self._tick, due)

    def _tick(self, due: float) -> None:
        if due == self._tick_at:
            self._tick_at = None
            self._deliver(self.master.tick(self.now))

    def _answer(self, call: CallId, answer: list[Any]) -> None:
        self.clients[call.client].answered(call.id, answer)

    def _check_wait(self, call: CallId) -> None:
        """Demand that a waiting query has no answer yet. Otherwise a `Changed` is missing."""
        if question := self.master._waiting_queries.get(call.client, {}).get(call.id):
            try:
                (answer,) = question.state_machine.handle(question.request, call, self.now)
            except RuntimeFault as error:
                answer = error
            demand(isinstance(answer, Later), question, "waits, though it has the answer", answer)

    # -- the network --------------------------------------------------------------------------

    def send(self, message: dict[str, Any], call: CallId) -> None:
        """A client's command on its way to the plane."""
        self._travel(call.client, self._arrived, message, call)

    def cancel(self, call: CallId) -> None:
        self._travel(call.client, lambda: self._deliver(self.master.cancel(call, self.now)))

    def _arrived(self, message: dict[str, Any], call: CallId) -> None:
        if message.get("machine") == "master":
            self.beats[call.client] = self.now
        self._check_wait(call)
        self._deliver(self.master.handle(decode(message, Command), call, self.now))

    def held_up(self, peer: str) -> float:
        """For how long what is sent to or by `peer` lies before a cut."""
        return max(0.0, self.cuts.get(peer, 0.0) - self.now)

    def _travel(self, peer: str, action: Callable[..., None], *args: Any) -> None:
        if peer == "agent-0":  # it holds the plane
            self.later(0.0, action, *args)
            return
        if self.chance(0.04):
            return
        for _ in range(2 if self.chance(0.04) else 1):
            slow = self.chance(0.05)
            delay = self.random.uniform(0.5, 3.0) if slow else self.random.random() * 0.05
            self.later(self.held_up(peer) + delay, action, *args)

    def check_empty(self) -> None:
        """When all processes are gone, nothing is kept for them."""
        for peer in self.clients:
            self.master.handle_loss(peer, "the end", self.now)
        plane = self.master.plane
        left = (
            plane._clients,
            self.master._waiting_queries,
            self.master._queries_by_topic,
            self.job_state.waiting_requests,
        )
        left += (
            plane.state_machines["barrier"].dump()["arrived"],
            plane.state_machines["directory"].dump()["names"],
        )
        demand(not any(left), "something is left:", left)


class Client:
    """Numbers, repeats, withdraws and acknowledges commands, as `control.requester` does."""

    def __init__(self, world: World, peer: str) -> None:
        self.world = world
        self.peer = peer
        self.alive = True
        self.last = 0
        self.open: dict[int, Done] = {}
        self.first: dict[int, list[Any]] = {}
        world.clients[peer] = self

    def ask(self, request: ControlRequest[Any], done: Done, timeout: float | None = None) -> int:
        """Send a request, and return its number. `done` gets the outcome as plain data."""
        number = self._number(done)
        self._send(number, encode(Envelope(request.state_machine, encode(request))))
        if timeout is not None:
            self.world.later(timeout, self._time_is_up, number)
        return number

    def give_up(self, number: int) -> None:
        """The caller was cancelled."""
        if self.alive and self.open.pop(number, None) is not None:
            self.world.cancel(CallId(self.peer, number))

    def answered(self, number: int, answer: list[Any]) -> None:
        if not self.alive:
            return
        first = self.first.setdefault(number, answer)
        fenced = self.peer in self.world.referee.gone
        entered = CallId(self.peer, number) in self.world.referee.executed  # else it is a question
        demand(
            fenced or not entered or msgpack.packb(first) == msgpack.packb(answer),
            self.peer,
            number,
            "was answered",
            first,
            "then",
            answer,
        )
        done = self.open.pop(number, None)
        if done is not None:
            done(answer)

    def _number(self, done: Done) -> int:
        self.last += 1
        self.open[self.last] = done
        return self.last

    def _send(self, number: int, command: dict[str, Any], again: float = 1.0) -> None:
        if not self.alive or number not in self.open:
            return
        still_open = [other for other in self.open if other < number]
        if number % 3 == 0:  # A client with many open commands does not always list them.
            still_open = None
        self.world.send({**command, "open": still_open}, CallId(self.peer, number))
        # Once more, if no answer comes.
        self.world.later(again, self._send, number, command, min(2 * again, 2.0))

    def _time_is_up(self, number: int) -> None:
        if not self.alive or number not in self.open:
            return

        def heard(answer: Any) -> None:
            # A process that was given up although it lives is fenced, and gets an error for all.
            reply = answer[1] if answer[0] == "value" else {"answer": answer}
            if number in self.open:
                if reply["answer"] is not None:
                    self.answered(number, reply["answer"])
                else:
                    del self.open[number]
                    self.first.setdefault(number, ["withdrawn"])

        self._send(self._number(heard), encode(Withdraw(number)))


def _plain(effects: Sequence[Effect]) -> list[Any]:
    """Effects such that two errors that say the same are equal."""
    return [
        (effect.call, encode_error(effect.error)) if isinstance(effect, Fail) else effect
        for effect in effects
    ]
