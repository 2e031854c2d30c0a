"""`DataQueue`: a queue that the processes of a job share, by name.

What is promised stands at the class. `owner` decides, in the process that owns the queue; `client` reaches it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from runtime.base import futures
from runtime.base.checks import check_int, check_seconds
from runtime.calls.context import get_current
from runtime.calls.future import Future
from runtime.calls.gpu_staging import is_in_event_loop
from runtime.calls.method import RESERVED_PREFIX
from runtime.errors import Closed, Empty, Full, MisuseError, RuntimeFault, Timeout, WireError
from runtime.queues.client import PendingRequest, QueueClient
from runtime.queues.naming import QueueName
from runtime.queues.owner import QueueOwner, QueueServer
from runtime.wire import codec
from runtime.wire.codec import Encoded

logger = logging.getLogger(__name__)

T = TypeVar("T")


class QueueStatistics(NamedTuple):
    """A queue at one moment. Rates are items per second over the last ten seconds."""

    depth: int
    """Items that can be got."""
    bytes: int
    """Their size."""
    leased: int
    """Items that consumers hold on lease."""
    waiting_producers: int
    """Puts that wait for room."""
    waiting_consumers: int
    """Gets that wait for items."""
    put_rate: float
    get_rate: float
    put_total: int
    """Items put since the queue began."""
    got_total: int
    """Items given to consumers; one that came back and was given again counts twice."""
    dropped: int
    """Items that were older than a `min_version`."""
    came_back: int
    """Items of leases that were given back, expired, or whose consumer died."""
    closed: bool


class Leased(Generic[T]):
    """An item that comes back unless it is acknowledged. The item itself is in `.value`."""

    __slots__ = ("_lease", "_queue", "value")

    def __init__(self, queue: DataQueue[T], lease: tuple[int, int], value: T) -> None:
        self._queue, self._lease = queue, lease
        self.value = value

    def ack(self, timeout: float | None = None) -> None:
        """The item is dealt with: it is gone for good when this returns. Raises `LeaseLost` when it had come
        back before (the lease expired, or the queue has lost its owner)."""
        self._queue._blocking("ack_async", ["settle", *self._lease, True], timeout)

    async def ack_async(self) -> None:
        """As `ack`."""
        await self._queue._client.ask(["settle", *self._lease, True]).future

    def nack(self, timeout: float | None = None) -> None:
        """Give the item back now: the next get has it, before all others. Raises as `ack` does."""
        self._queue._blocking("nack_async", ["settle", *self._lease, False], timeout)

    async def nack_async(self) -> None:
        """As `nack`."""
        await self._queue._client.ask(["settle", *self._lease, False]).future

    def __repr__(self) -> str:
        return f"Leased({self.value!r})"


class DataQueue(Generic[T]):
    """A queue of the job, by name. One process owns it (`is_master=True`) and holds its items; any
    number of others put and get, and may be created before it: they wait for the name.

    - Items leave in the order in which they came; those of one `DataQueue` object in the order in which it put them.
    - `put` returns when the items lie with the owner. Its process may die right after.
    - A plain `get` is at most once: items that were returned by it are never given to anybody again.
      Those of a get that was cancelled, timed out, or whose process died before it had them, come back first
      and in order. What a process had been given is lost with it.
    - A leased item is given again, first and in order, until somebody has acknowledged it.
    - When the owner dies its items are lost. Another process may then own the name; waiting puts and gets
      go on there, and what was on its way to the old owner is put again (an item may come twice
      then, if the old owner had just given it away). If only the connection to it breaks, a `put` raises `PeerLostError`:
      whether its items went in is not known.

    `size` bounds the items and `max_bytes` (None: no bound) their encoded bytes; both, and `lease_s`, the seconds
    that a lease lasts (None: as long as its consumer lives), are the owner's to say. What comes back may exceed
    the bounds for a while.

    Every blocking method takes `timeout` in seconds (None: no limit) and raises `Timeout`.
    In async code, use the `_async` forms: a blocking one would stop that code's loop, and on the
    peer loop it raises `MisuseError`.
    """

    def __init__(
        self,
        name: str,
        is_master: bool = False,
        size: int = 1000,
        *,
        max_bytes: int | None = None,
        lease_s: float | None = None,
    ) -> None:
        """Raises `MisuseError` when a living process owns the name already."""
        _check_name(name)
        size = check_int("size", size, 1)
        if max_bytes is not None:
            max_bytes = check_int("max_bytes", max_bytes, 1)
        self._name = name
        self._lease_s = lease_s = check_seconds("lease_s", lease_s, above_0=True)
        self._context = get_current()
        self._refused: RuntimeFault | None = None
        endpoint, method = self._context.endpoint, f"{RESERVED_PREFIX}queue:{name}"
        self._place = QueueName(self._context, name, method)
        self._client = QueueClient(endpoint, name, method, self._place.find)
        if is_master:
            owner = QueueOwner(name, size, max_bytes, lease_s)
            try:
                served = QueueServer(endpoint, method, owner)
            except MisuseError:
                raise MisuseError(f"queue {name!r} is owned by this process already") from None
            self._register()
            self._context.before_leaving.append(partial(self._place.hand_over, served))

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._name

    # -- putting ------------------------------------------------------------------------------

    def put(
        self,
        *objs: T,
        timeout: float | None = None,
        version: int | None = None,
        group: object = None,
    ) -> None:
        """Put items, one after the other as there is room. Returns when all are in.

        `version`: see `get`'s `min_version`. `group` (anything but None): these items are a group, which
        goes in whole or not at all, and comes out whole. Raises `Timeout` with `.taken` after `timeout` seconds: so many
        went in and stay in; `Closed`; `MisuseError` for what can never fit or cannot be sent.
        """
        self._not_on_loop("put_async")
        if objs:
            _taken(timeout, self._wait(self._put(objs, timeout, version, group)))

    def put_async(
        self,
        *objs: T,
        timeout: float | None = None,
        version: int | None = None,
        group: object = None,
    ) -> Future[None]:
        """As `put`, at once: the future is done when all are in. Puts keep their order. Cancelling it
        takes back what has not gone in yet."""
        if not objs:
            raise MisuseError("put_async() needs at least one item")
        return self._put(objs, timeout, version, group).then(partial(_taken, timeout))

    def put_nowait(self, *objs: T, version: int | None = None, group: object = None) -> None:
        """Put what there is room for now. Raises `Full` with `.taken` when that was not all."""
        self._not_on_loop("put_async")
        if objs:
            _taken(0, self._wait(self._put(objs, 0, version, group)))

    def _put(
        self, objs: tuple[T, ...], timeout: float | None, version: int | None, group: object
    ) -> Future[tuple[Any, list[Encoded]]]:
        """The answer is for `_taken`."""
        timeout = check_seconds("timeout", timeout)
        if version is not None:
            version = check_int("version", version, 0)
        wait_for_gpu = not is_in_event_loop()
        encoded = [
            codec.encode(item, what=f"item {place}", wait_for_gpu=wait_for_gpu)
            for place, item in enumerate(objs)
        ]
        if any(item.buffers for item in encoded):
            stage = self._context.endpoint.stage
            staged = iter(
                stage(Encoded(b"", [b for item in encoded for b in item.buffers])).buffers
            )
            encoded = [Encoded(body, [next(staged) for _ in own]) for body, own in encoded]
        arguments = ["put", version, group is not None]
        return self._ask(arguments, encoded, timeout).future

    # -- getting ------------------------------------------------------------------------------

    def get(
        self,
        batch_size: int = 1,
        timeout: float | None = None,
        *,
        min_size: int = 1,
        lease: bool = False,
        min_version: int | None = None,
    ) -> list[Any]:
        """Wait until `min_size` items are there, then take up to `batch_size`.

        `lease`: gives `Leased` objects, whose items come back unless acknowledged. `min_version`: items put with
        an older version are dropped (for everybody) and counted; items without one are not. A group is
        never cut: it is left for the next get when it does not fit any more, or, where fewer than `min_size`
        are taken, makes this one larger. Raises `Timeout`; `Closed` once the queue is closed and empty (of
        what is left after closing, less than `min_size` is given).
        """
        self._not_on_loop("get_async")
        return self._got(self._get(batch_size, timeout, min_size, lease, min_version))

    async def get_async(
        self,
        batch_size: int = 1,
        timeout: float | None = None,
        *,
        min_size: int = 1,
        lease: bool = False,
        min_version: int | None = None,
    ) -> list[Any]:
        """As `get`."""
        request = self._get(batch_size, timeout, min_size, lease, min_version)
        try:
            self._client.start(request)
            return self._given(request, await request.future)
        except asyncio.CancelledError:
            self._give_back(request)
            raise
        finally:
            del request  # or an error, by its traceback, would hold on to itself

    def get_nowait(self, max_size: int = 1) -> list[T]:
        """What is there now, up to `max_size` items; [] when there is none. Raises `Empty` when the queue is
        closed and nothing will come any more."""
        self._not_on_loop("get_async(timeout=0)")
        try:
            return self._got(self._get(max_size, 0, 1, False, None))
        except TimeoutError:
            return []
        except Closed as error:
            _raise_unless_drained(error)
            raise Empty(str(error)) from None

    def _get(
        self,
        batch_size: int,
        timeout: float | None,
        min_size: int,
        lease: bool,
        min_version: int | None,
    ) -> PendingRequest:
        """Return the request of a get. It is still to be started."""
        batch_size, min_size = (
            check_int("batch_size", batch_size, 1),
            check_int("min_size", min_size, 1),
        )
        timeout = check_seconds("timeout", timeout)
        if min_size > batch_size:
            raise MisuseError(f"min_size={min_size} is more than batch_size={batch_size}")
        if min_version is not None:
            min_version = check_int("min_version", min_version, -(2**63))  # below 0: any
        arguments = ["get", min_size, batch_size, min_version, lease]
        if self._refused is not None:
            raise self._refused
        return PendingRequest(self._client, arguments, (), timeout)

    def _got(self, request: PendingRequest) -> list[Any]:
        """Start a get and return its items. If a signal interrupts that, they go back."""
        try:
            self._client.start(request)
            return self._given(request, request.future.result())
        except BaseException as error:
            is_answer_refused = isinstance(error, RuntimeFault)
            if not request.future.cancel() and not is_answer_refused:
                self._give_back(request)
            raise
        finally:
            del request  # as above

    def _given(self, request: PendingRequest, answer: tuple[Any, list[Encoded]]) -> list[Any]:
        """The items of an answer. One that cannot be read here costs no other."""
        (_, why), encoded = answer
        if why is not None:
            waited = request.timeout or 0.0
            raise Timeout(f"no items within {waited:g} s: {why}", waited)
        items, unreadable = [], []
        for place, item in enumerate(encoded):
            lease = (request.id, place)
            try:
                value = codec.decode(*item)
            except WireError as error:
                unreadable.append(error)
                if request.arguments[-1]:  # who waited for it again would be given the same
                    self._client.ask(["settle", *lease, True])
            else:
                items.append(Leased(self, lease, value) if request.arguments[-1] else value)
        if unreadable:
            counts = f"{len(unreadable)} of {len(encoded)}"
            text = f"queue {self._name!r}: {counts} items cannot be read here and are lost: {unreadable[0]}"
            if not items:
                raise MisuseError(text)
            logger.error(text)
        return items

    def __iter__(self) -> Iterator[T]:
        """Items one by one until the queue is closed and empty."""
        while True:
            try:
                items = self.get()
            except Closed as error:
                return _raise_unless_drained(error)
            yield from items

    async def __aiter__(self) -> AsyncIterator[T]:
        """As `__iter__`."""
        while True:
            try:
                items = await self.get_async()
            except Closed as error:
                _raise_unless_drained(error)
                return
            for item in items:
                yield item

    # -- the rest -----------------------------------------------------------------------------

    def close(self, timeout: float | None = None) -> None:
        """End the queue for everybody: puts raise `Closed` at once, gets give what is left, then `Closed`.
        Again: nothing."""
        self._blocking("close_async", ["close"], timeout)

    async def close_async(self) -> None:
        """As `close`."""
        await self._ask(["close"]).future

    def qsize(self, timeout: float | None = None) -> int:
        """Items that can be got at this moment."""
        return int(self._blocking("qsize_async", ["statistics"], timeout)["depth"])

    async def qsize_async(self) -> int:
        """As `qsize`."""
        return (await self.statistics_async()).depth

    def statistics(self, timeout: float | None = None) -> QueueStatistics:
        """What is in the queue, who waits, and what goes through it."""
        return QueueStatistics(**self._blocking("statistics_async", ["statistics"], timeout))

    async def statistics_async(self) -> QueueStatistics:
        """As `statistics`."""
        return QueueStatistics(**(await self._ask(["statistics"]).future)[0])

    def __repr__(self) -> str:
        return f"DataQueue({self._name!r})"

    def __reduce__(self) -> Any:
        """Where it arrives, it is that process's way to the queue."""
        return _joined, (type(self), self._name, self._lease_s)

    # -- asking -------------------------------------------------------------------------------

    def _ask(
        self, arguments: list[Any], items: Sequence[Encoded] = (), timeout: float | None = None
    ) -> PendingRequest:
        if self._refused is not None:
            raise self._refused
        return self._client.ask(arguments, items, timeout)

    def _blocking(self, twin: str, arguments: list[Any], timeout: float | None) -> Any:
        self._not_on_loop(twin)
        return self._wait(self._ask(arguments).future, timeout)[0]

    def _wait(self, future: Future[Any], timeout: float | None = None) -> Any:
        """Return the result. A wait that ends otherwise withdraws the request."""
        try:
            return future.result(timeout)
        except BaseException:
            future.cancel()
            raise
        finally:
            del future  # as above

    def _give_back(self, request: PendingRequest) -> None:
        """Nobody will have what a get was answered with, if it was."""
        future = request.future
        if future.done() and not future.cancelled() and future.exception() is None:
            mailbox = self._context.endpoint.mailbox
            mailbox.run(self._client.unused, request, future.result())

    def _not_on_loop(self, twin: str) -> None:
        mailbox = self._context.endpoint.mailbox
        mailbox.refuse_blocking(f"this use of queue {self._name!r}", f"`await queue.{twin}`")

    # -- the name -----------------------------------------------------------------------------

    def _register(self) -> None:
        """Own the name: when this returns, but on the loop, where the first use finds a refusal."""
        endpoint = self._context.endpoint
        if endpoint.mailbox.is_loop_thread():
            endpoint.spawn(self._register_later(), f"name of queue {self._name}")
            return
        futures.run(self._place.own(), self._context.loop)

    async def _register_later(self) -> None:
        try:
            await self._place.own()
        except RuntimeFault as error:  # of the queue, not of the endpoint that runs this
            logger.error("queue %r has no name: %s", self._name, error)
            self._refused = error


def _joined(kind: type[DataQueue[T]], name: str, lease_s: float | None) -> DataQueue[T]:
    return kind(name, lease_s=lease_s)


def _check_name(name: object) -> None:
    if not isinstance(name, str) or not 1 <= len(name) <= 200:
        raise MisuseError(f"a queue's name is a text of 1 to 200 characters, not {name!r:.300}")


def _taken(timeout: float | None, answer: tuple[Any, list[Encoded]]) -> None:
    """Raises if not all of a put went in."""
    taken, why = answer[0]
    if why is not None and timeout == 0:
        raise Full(why, taken)
    if why is not None:
        raise Timeout(f"not all went in within {timeout:g} s: {why}", timeout or 0.0, taken)


def _raise_unless_drained(error: Closed) -> None:
    """The end of the job closes a queue, too, but must not look like the end of its items."""
    if "closed and empty" not in str(error):
        raise error
