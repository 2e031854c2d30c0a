"""The owner's side of a queue: an ordinary object on the loop of the process that owns it, reached by plain calls.

Items stay encoded: only the consumer decodes them. What a `get` was given is kept until its consumer says that it has it (`took`);
what it gives up, and what it had when it died, comes back first and in order. Leased items are kept until `ack`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Any

from runtime.calls.endpoint import Endpoint
from runtime.calls.execution import CallRefused
from runtime.calls.handler_context import get_current_call
from runtime.errors import Closed, LeaseLost, MisuseError, RuntimeFault
from runtime.wire import codec
from runtime.wire.codec import Encoded
from runtime.wire.frames import LIMITS

_RATE_S = 10.0


class ItemGroup:
    """One item, or a group, which leaves as a whole. `number`: the place of its first item among all of the queue."""

    __slots__ = ("items", "number", "size", "version")

    def __init__(self, number: int, items: list[Encoded], version: int | None) -> None:
        self.number, self.items, self.version = number, items, version
        self.size = sum(map(_size, items))


class _Put:
    """What of a put is not in yet."""

    __slots__ = ("done", "entries", "taken")

    def __init__(self, entries: Iterable[ItemGroup]) -> None:
        self.entries, self.taken = deque(entries), 0
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class _Get:
    """`call`: the consumer's process, and the id of its call."""

    def __init__(
        self, call: tuple[str, int], most: int, least: int, min_version: int | None, lease: bool
    ) -> None:
        self.call, self.most, self.least, self.min_version = call, most, least, min_version
        self.lease = lease
        self.done: asyncio.Future[list[ItemGroup]] = asyncio.get_running_loop().create_future()


class _Held:
    """What a get was given. `leased`: its items by place; None if it has to be `took`."""

    __slots__ = ("entries", "leased", "timer")

    def __init__(self, entries: list[ItemGroup], leased: dict[int, ItemGroup] | None) -> None:
        self.entries, self.leased = entries, leased
        self.timer: asyncio.TimerHandle | None = None

    def rest(self) -> list[ItemGroup]:
        """What comes back if nobody has it."""
        return self.entries if self.leased is None else list(self.leased.values())


class _Rate:
    """How fast a count grew over the last ten seconds."""

    def __init__(self) -> None:
        self._marks: list[tuple[float, int]] = []

    def note(self, count: int) -> None:
        """Remember the count from time to time, before it grows."""
        now = asyncio.get_running_loop().time()
        if not self._marks or now - self._marks[-1][0] >= 1.0:
            self._marks = [mark for mark in self._marks if now - mark[0] <= _RATE_S]
            self._marks.append((now, count))

    def per_second(self, count: int) -> float:
        now = asyncio.get_running_loop().time()
        recent = [mark for mark in self._marks if now - mark[0] <= _RATE_S]
        return (count - recent[0][1]) / max(1.0, now - recent[0][0]) if recent else 0.0


class QueueOwner:
    """A queue of at most `size` items and `max_bytes` bytes (None: no bound). `lease_s`: how long a lease lasts (None: as
    long as its holder lives). Used on the loop's thread."""

    def __init__(
        self, name: str, size: int, max_bytes: int | None = None, lease_s: float | None = None
    ) -> None:
        self._name, self._size, self._max_bytes, self._lease_s = name, size, max_bytes, lease_s
        self._entries: deque[ItemGroup] = deque()
        self._depth = self._bytes = 0
        self._puts: dict[_Put, None] = {}
        self._gets: dict[_Get, None] = {}
        self._held: dict[tuple[str, int], _Held] = {}
        """By the consumer's process and the id of its call."""
        self._dead: dict[Any, None] = {}
        self._settled: dict[Any, None] = {}
        """Leased items that are dealt with or were given back, lately."""
        self.closed = False
        self._in = self._out = self._dropped = self._came_back = 0
        self._put_rate, self._get_rate = _Rate(), _Rate()
        self.drained = asyncio.Event()
        """There is nothing in it, and nothing may come back."""
        self.drained.set()

    # -- putting ------------------------------------------------------------------------------

    async def put(
        self, items: list[Encoded], version: int | None, whole: bool, timeout: float | None
    ) -> list[Any]:
        """Let items in as there is room: how many went in, and why not all in `timeout` seconds. Raises `Closed`, and
        `MisuseError` for what never fits."""
        if self.closed:
            raise Closed(f"queue {self._name!r} is closed")
        groups = [items] if whole else [[item] for item in items]
        put = _Put(ItemGroup(0, group, version) for group in groups)
        self._check(put, whole)
        self._put_rate.note(self._in)
        self._puts[put] = None
        self._flow()
        try:
            if not put.done.done():
                await asyncio.wait([put.done], timeout=timeout)
        finally:
            if self._puts.pop(put, self) is None:
                self._flow()
        if not put.done.done():
            return [put.taken, f"{self._full()}; {put.taken} of {len(items)} went in"]
        put.done.result()
        return [put.taken, None]

    def _check(self, put: _Put, whole: bool) -> None:
        what = "a group" if whole else "an item"
        count, size = len(put.entries[0].items), max(entry.size for entry in put.entries)
        if count > self._size:
            raise MisuseError(
                f"a group of {count} items never fits into queue {self._name!r}, whose size "
                f"is {self._size}"
            )
        if self._max_bytes is not None and size > self._max_bytes:
            raise MisuseError(
                f"{what} of {size} bytes never fits into queue {self._name!r}, whose max_bytes "
                f"is {self._max_bytes}"
            )

    def _full(self) -> str:
        size = "" if self._max_bytes is None else f", {self._bytes} of {self._max_bytes} bytes"
        return f"queue {self._name!r} has no room: {self._depth} of {self._size} items{size}"

    # -- getting ------------------------------------------------------------------------------

    async def get(
        self,
        call: tuple[str, int],
        least: int,
        most: int,
        min_version: int | None,
        lease: bool,
        timeout: float | None,
    ) -> tuple[list[Any], list[Encoded]]:
        """Answer a consumer's `call` (its process and id): wait for `least` items, then give up to `most`. Their runs (number,
        count, version) and the items; or why there are not so many in `timeout` seconds. Raises `Closed`."""
        if least > self._size:
            raise MisuseError(
                f"min_size={least}: queue {self._name!r} never has more than {self._size} items"
            )
        peer, _ = call
        if peer in self._dead:
            raise Closed(f"{peer} is dead")
        get = _Get(call, most, least, min_version, lease)
        self._get_rate.note(self._out)
        self._gets[get] = None
        self._flow()
        try:
            if not get.done.done():
                await asyncio.wait([get.done], timeout=timeout)
            if peer in self._dead:
                raise asyncio.CancelledError
        except asyncio.CancelledError:
            self._gets.pop(get, None)
            self.give_back(*call)
            raise
        if self._gets.pop(get, self) is None:
            return [None, self._why(get)], []
        entries = get.done.result()
        runs = [[entry.number, len(entry.items), entry.version] for entry in entries]
        return [runs, None], [item for entry in entries for item in entry.items]

    def _hold(self, key: tuple[str, int], entries: list[ItemGroup], lease: bool) -> None:
        leased = None
        if lease:
            singles = (
                ItemGroup(entry.number + place, [item], entry.version)
                for entry in entries
                for place, item in enumerate(entry.items)
            )
            leased = dict(enumerate(singles))
        held = self._held[key] = _Held(entries, leased)
        if lease and self._lease_s is not None:
            loop = asyncio.get_running_loop()
            held.timer = loop.call_later(self._lease_s, self.give_back, *key)

    def _why(self, get: _Get) -> str:
        versions = "" if get.min_version is None else f" of version {get.min_version} or newer"
        leased = self._leased()
        more = f", {leased} on lease" if leased else ""
        wanted = f"{get.least} item{'s' * (get.least > 1)}{versions}"
        return f"queue {self._name!r}: waiting for {wanted}; {self._depth} there{more}"

    def took(self, peer: str, id: int) -> None:
        """The consumer has what its call `id` was given."""
        self._held.pop((peer, id), None)
        self._flow()

    def give_back(self, peer: str, id: int) -> None:
        """What call `id` was given has not reached anybody, or its lease is over."""
        held = self._held.pop((peer, id), None)
        if held is not None:
            self._return(held.rest())

    def put_back(self, runs: list[tuple[int, int, int | None]], items: list[Encoded]) -> None:
        """A consumer that had them could not use them."""
        at, entries = 0, []
        for number, count, version in runs:
            entries.append(ItemGroup(number, items[at : at + count], version))
            at += count
        self._return(entries)

    def settle(self, peer: str, id: int, place: int, done: bool) -> None:
        """One leased item is dealt with, or comes back. The same once more is fine: the answer may have got lost. Raises
        `LeaseLost`."""
        told = (peer, id, place, done)
        if told in self._settled:
            return
        held = self._held.get((peer, id))
        entry = held.leased.pop(place, None) if held is not None and held.leased else None
        if held is None or entry is None:
            raise LeaseLost(
                f"queue {self._name!r}: the lease had expired or was given back; its item goes "
                "(or went) to another consumer"
            )
        _remember(self._settled, told)
        if not held.leased:
            del self._held[peer, id]
            if held.timer is not None:
                held.timer.cancel()
        if done:
            self._flow()
        else:
            self._return([entry])

    # -- the rest -----------------------------------------------------------------------------

    def close(self, why: str = "was closed") -> None:
        """No more puts; gets give what is left."""
        self.closed = True
        for put in self._puts:
            total = put.taken + sum(len(entry.items) for entry in put.entries)
            went = f"; {put.taken} of {total} items went in" if put.taken else ""
            put.done.set_exception(Closed(f"queue {self._name!r} {why}{went}"))
        self._puts.clear()
        self._flow()

    def lost(self, peer: str, cause: str) -> None:
        """A process is dead: what it was given and has not taken for good comes back."""
        _remember(self._dead, peer)
        for key in [key for key in self._held if key[0] == peer]:
            self.give_back(*key)

    def statistics(self) -> dict[str, Any]:
        """See `queue.QueueStatistics`."""
        return {
            "depth": self._depth,
            "bytes": self._bytes,
            "leased": self._leased(),
            "waiting_producers": len(self._puts),
            "waiting_consumers": len(self._gets),
            "put_rate": self._put_rate.per_second(self._in),
            "get_rate": self._get_rate.per_second(self._out),
            "put_total": self._in,
            "got_total": self._out,
            "dropped": self._dropped,
            "came_back": self._came_back,
            "closed": self.closed,
        }

    def _leased(self) -> int:
        return sum(len(held.leased or ()) for held in self._held.values())

    # -- inside -------------------------------------------------------------------------------

    def _flow(self) -> None:
        """Give and let in until neither goes on."""
        while self._serve() or self._admit():
            pass
        if self.closed and not self._entries:
            holders = {peer for peer, _ in self._held}
            for get in [get for get in self._gets if holders <= {get.call[0]}]:
                del self._gets[get]
                if not get.done.done():
                    get.done.set_exception(Closed(f"queue {self._name!r} is closed and empty"))
        if self._entries or self._held or self._puts:
            self.drained.clear()
        else:
            self.drained.set()

    def _admit(self) -> bool:
        """Let in what there is room for, in the order in which it came. Whether anything went in."""
        before = self._in
        for put in list(self._puts):
            while put.entries and self._has_room(put.entries[0]):
                entry = put.entries.popleft()
                entry.number, count = self._in, len(entry.items)
                self._in += count
                put.taken += count
                self._add(entry)
            if put.entries:
                break
            del self._puts[put]
            if not put.done.done():
                put.done.set_result(None)
        return self._in > before

    def _has_room(self, entry: ItemGroup) -> bool:
        if self._depth + len(entry.items) > self._size:
            return False
        return self._max_bytes is None or self._bytes + entry.size <= self._max_bytes

    def _serve(self) -> bool:
        """Give waiting gets what there is, in their order; one that wants more than there is lets others pass. Whether any
        was served."""
        served = False
        for get in list(self._gets) if self._entries else ():
            if get.min_version is not None:
                self._drop_older(get.min_version)
            if not get.done.done() and self._entries and (self._depth >= get.least or self.closed):
                del self._gets[get]
                entries = self._take(get.most, get.least)
                self._hold(get.call, entries, get.lease)
                get.done.set_result(entries)
                served = True
        return served

    def _take(self, most: int, least: int) -> list[ItemGroup]:
        """Up to `most` items, as far as one answer takes them. A group that does not fit any more is left, unless fewer than
        `least` are taken by then: rather too many than a part of it."""
        taken, got, buffers = [], 0, 0
        while self._entries and got < most:
            entry = self._entries[0]
            buffers += sum(len(item.buffers) for item in entry.items)
            if got >= least and (len(entry.items) > most - got or buffers > LIMITS.record_buffers):
                break
            taken.append(self._entries.popleft())
            got += len(entry.items)
            self._bytes -= entry.size
        self._depth -= got
        self._out += got
        return taken

    def _drop_older(self, version: int) -> None:
        if all(entry.version is None or entry.version >= version for entry in self._entries):
            return
        entries, self._entries, before = self._entries, deque(), self._depth
        self._depth = self._bytes = 0
        for entry in entries:
            if entry.version is None or entry.version >= version:
                self._add(entry)
        self._dropped += before - self._depth

    def _add(self, entry: ItemGroup) -> None:
        self._entries.append(entry)
        self._depth += len(entry.items)
        self._bytes += entry.size

    def _return(self, entries: list[ItemGroup]) -> None:
        """These are given again, before all that was not yet."""
        for entry in entries:
            self._add(entry)
            self._came_back += len(entry.items)
        self._entries = deque(sorted(self._entries, key=lambda entry: entry.number))
        self._flow()


def _remember(some: dict[Any, None], thing: Any) -> None:
    some[thing] = None
    if len(some) > 4096:
        del some[next(iter(some))]


def _size(item: Encoded) -> int:
    return len(item.body) + sum(map(len, item.buffers))


class QueueServer:
    """Serves an owner as the RPC `method` of `endpoint`: what is asked is [operation, *arguments], and items."""

    def __init__(self, endpoint: Endpoint, method: str, owner: QueueOwner) -> None:
        """Raises `MisuseError` where this process has one by that name."""
        self.owner, self._peer = owner, endpoint.peer
        self.read_here = False
        """The owner's own process has asked for items."""
        endpoint.export(method, self._asked, raw=True)
        endpoint.add_death_callback(owner.lost)

    async def _asked(self, request: Encoded) -> Encoded:
        (operation, *arguments), items = codec.split_payloads(request)
        owner, call = self.owner, get_current_call()
        answer: Any = None
        given: list[Encoded] = []
        try:
            match operation:
                case "put":
                    answer = await owner.put(items, *arguments)
                case "get":
                    self.read_here |= call.peer == self._peer
                    answer, given = await owner.get((call.peer, call.id), *arguments)
                case "took":
                    owner.took(call.peer, *arguments)
                case "back":
                    owner.give_back(call.peer, *arguments)
                case "unused":
                    owner.put_back(arguments[0], items)
                case "settle":
                    owner.settle(call.peer, *arguments)
                case "close":
                    owner.close()
                case "statistics":
                    answer = owner.statistics()
                case _:
                    raise MisuseError(f"a queue has no operation {operation!r}")
        except RuntimeFault as error:
            raise CallRefused(error) from None
        return codec.join_payloads(answer, given)
