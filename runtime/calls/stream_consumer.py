"""What arrives little by little: the items of streaming calls, for a thread or any loop.

A `StreamBuffer` collects, on the peer loop, what its sources deliver; a `CallStream` is the user's end of it. The
two are apart so that a stream that nobody holds any more can be noticed: it closes its feed, and that
gives up the calls behind it, which closes the generators over there.

A source asks for more items while few wait to be taken: a slow consumer slows the generator down. Waiting for an item is
waiting for a `Future`, with all that one knows of threads, loops and cycles.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any, Generic, NamedTuple, NoReturn, TypeVar

from runtime.calls import role_owners, submit
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future, end_left_over
from runtime.calls.outgoing import OutgoingCall, measure_size
from runtime.calls.stream_producer import AHEAD_BYTES, NEXT
from runtime.errors import Closed, MisuseError, RuntimeFault, Timeout, WireError
from runtime.wire import codec, messages

T = TypeVar("T")

ENOUGH = 8
"""No more items are asked for while so many of a source wait to be taken."""


class Mark(NamedTuple):
    """How much a source has delivered, up to and including one item."""

    items: int
    bytes: int


_NOTHING = Mark(0, 0)


class _Entry(NamedTuple):
    """An item that waits to be taken. It is still encoded if it has a `source`."""

    item: Any
    source: StreamSource | None
    mark: Mark


class StreamBuffer(Generic[T]):
    """What `sources` deliver, until the last has ended. `failure` makes one error of theirs, by place."""

    # There is no lock: a signal handler may wait for the loop in the midst of `take`, and a stream
    # may be collected, so closed, in the midst of anything.

    def __init__(
        self,
        endpoint: Endpoint,
        method: str,
        target: str,
        sources: int,
        failure: Callable[[dict[int, Exception]], Exception],
        calls: list[OutgoingCall] | None = None,
    ) -> None:
        """`calls`: those that it waits for, if they are somebody else's."""
        self.endpoint = endpoint
        self.calls = [] if calls is None else calls
        """Those that are waited for."""
        self.sources: list[StreamSource] = []
        """Whose calls are given up when nobody wants more."""
        self._open_places = set(range(sources))
        self._failure = failure
        self._errors: dict[int, Exception] = {}
        self._items: deque[_Entry] = deque()
        self._arrivals: set[Future[None]] = set()
        """What consumers wait for."""
        self._closed = False
        self.describe = partial(submit.describe_wait, endpoint.caller, method, target, self.calls)

    # -- from the sources ---------------------------------------------------------------------

    def put(self, item: Any, source: StreamSource | None = None, mark: Mark = _NOTHING) -> None:
        """An item has arrived. Also from threads."""
        if not self._closed:
            self._items.append(_Entry(item, source, mark))
            self._wake_consumers()

    def end(self, place: int, error: Exception | None = None) -> None:
        """The source of that place has nothing more."""
        if error is not None:
            self._errors[place] = error
        self._open_places.discard(place)
        if not self._open_places:
            self._wake_consumers()

    def _wake_consumers(self) -> None:
        for arrival in self._arrivals.copy():
            arrival.settle()
            self._arrivals.discard(arrival)

    # -- on the thread of the consumer --------------------------------------------------------

    def take(self) -> tuple[T] | Future[None]:
        """The next item; else what to wait for before asking again. Raises `StopIteration` after the
        last, or what the sources failed with."""
        while not self._closed:
            has_ended = not self._open_places  # Read first: a source ends after its last item.
            try:
                entry = self._pop()
            except IndexError:
                if has_ended:
                    self._raise_end()
                return self._expect_arrival()
            if entry.source is None:
                return (entry.item,)
            try:
                found = entry.source.read(entry.item)
            except (KeyboardInterrupt, SystemExit):
                self._items.appendleft(entry)
                raise
            if found is not None:
                return found
        raise StopIteration

    def _pop(self) -> _Entry:
        """Remove the first entry and return it. Raises `IndexError` if there is none."""
        first = self._items[0]
        # Its source is told first, or a signal in between would leave it waiting for room.
        self._note_taken(first)
        taken = self._items.popleft()
        if taken is not first:  # Another consumer was quicker.
            self._note_taken(taken)
        return taken

    def _raise_end(self) -> NoReturn:
        errors = self._errors
        self._errors = {}
        try:
            raise self._failure(errors) if errors else StopIteration
        finally:
            del errors  # or they, by their traceback, would hold on to themselves

    def _note_taken(self, entry: _Entry) -> None:
        _, source, mark = entry
        if source is not None and source.taken(mark):
            with contextlib.suppress(Closed):  # what has arrived can still be taken
                self.endpoint.mailbox.run(source.ask)

    def _expect_arrival(self) -> Future[None]:
        given_up = [old for old in self._arrivals.copy() if old.done()]
        self._arrivals.difference_update(given_up)
        arrival: Future[None] = Future(
            self.endpoint.mailbox, self.calls, self.describe, lambda _: None
        )
        self._arrivals.add(arrival)
        if self._items or self._closed or not self._open_places:  # It has happened meanwhile.
            arrival.settle()
        return arrival

    def close(self) -> None:
        """Take no more: give up the calls that have not ended."""
        self._closed = True
        self._items.clear()
        self._wake_consumers()
        if self._open_places and self.sources:
            # Posted even on the loop's thread: a stream is collected in the midst of anything, and
            # behind calls that another thread may have posted.
            with contextlib.suppress(Closed):  # and so are the calls
                self.endpoint.mailbox.post(self._stop)

    def _stop(self) -> None:
        for source in self.sources:
            source.stop()


class StreamSource:
    """One streaming call of a feed, and those for its further items. `wrap` makes the item that is fed of one that
    arrived; with `errors_too` the call's failure is fed as one. On the loop, but for `taken` and `read`."""

    def __init__(
        self,
        feed: StreamBuffer[Any],
        place: int,
        wrap: Callable[[Any], Any] = lambda item: item,
        errors_too: bool = False,
    ) -> None:
        self._feed = feed
        self._place = place
        self.role = ""
        self._wrap = wrap
        self._errors_too = errors_too
        self._caller = feed.endpoint.caller
        self._clock = feed.endpoint.mailbox.loop.time
        self._fed = _NOTHING
        self._taken = _NOTHING
        self._first: OutgoingCall | None = None
        self._asked: OutgoingCall | None = None
        self._over = False
        self._is_unreadable = False
        feed.sources.append(self)

    def open(self, target: str, request: submit.PreparedCall) -> None:
        """Make the call. From any thread."""
        self.role = target.rpartition("-")[0]
        self._feed.endpoint.mailbox.run(self._open, target, request)

    def _open(self, target: str, request: submit.PreparedCall) -> None:
        method, parcel, options = request
        self._until = None if options.timeout is None else self._clock() + options.timeout
        self._options = options._replace(retry=0, idempotent=False, raw=True)
        try:
            how = self._options._replace(how=messages.STREAM)
            self._first = self._caller.call(target, method, parcel, self._told, how)
            self._await(self._first)
        except RuntimeFault as error:
            self._end(error)

    def _await(self, call: OutgoingCall) -> None:
        calls = self._feed.calls
        calls[:] = [other for other in calls if other is not self._asked] + [call]
        self._asked = call

    def ask(self) -> None:
        """Ask for more items, unless that is done or there are enough."""
        first = self._first
        if self._over or self._is_unreadable or first is None:
            return
        if self._asked is not None or self._enough():
            return
        left = None if self._until is None else self._until - self._clock()
        try:
            if left is not None and left <= 0:
                raise Timeout(f"{first!r}: the stream did not end in time", 0.0)
            options = self._options._replace(timeout=left)
            request = codec.encode_arguments([first.id])
            self._await(self._caller.call(first.target, NEXT, request, self._told, options))
        except RuntimeFault as error:
            self.stop()
            self._end(error)

    def _told(self, call: OutgoingCall, value: codec.Encoded, error: Exception | None) -> None:
        """Some items, and whether these were the last; or what the generator failed with, or the way to it."""
        self._asked = None
        if error is not None:
            self.stop()
            self._end(error)
            return
        try:
            [over], items = codec.split_payloads(value)
            for item in items:
                self._fed = Mark(self._fed.items + 1, self._fed.bytes + measure_size(*item))
                self._feed.put(item, self, self._fed)
        except WireError as unreadable:
            self.stop()
            self._end(self._refuse_item(unreadable))
            return
        if over:
            self._end(None)
        else:
            self.ask()

    def stop(self) -> None:
        """Nobody wants more."""
        if self._asked is not None:
            self._caller.abandon(self._asked)
        if self._first is not None and not self._over:
            self._caller.dismiss(self._first)

    def taken(self, mark: Mark) -> bool:
        """Note that the consumer has come to `mark`. Return whether to `ask`."""
        if mark.items > self._taken.items:
            self._taken = mark
        return self._asked is None and not self._over and not self._enough()

    def read(self, item: codec.Encoded) -> tuple[Any] | None:
        """Decode an item for the consumer, on its thread, since that may import a large library.

        One that cannot be read ends the source. It gives None, and so do the items behind it.
        """
        if self._is_unreadable:
            return None
        try:
            return (self._wrap(codec.decode(*item)),)
        except WireError as error:
            self._is_unreadable = True
            with contextlib.suppress(Closed):
                self._feed.endpoint.mailbox.post(self.stop)
            self._tell_end(self._refuse_item(error))
            return None

    def _refuse_item(self, error: WireError) -> MisuseError:
        return MisuseError(f"an item of {self._first!r} cannot be read here: {error}")

    def _enough(self) -> bool:
        fed = self._fed
        taken = self._taken
        return fed.items - taken.items >= ENOUGH or fed.bytes - taken.bytes >= AHEAD_BYTES

    def _end(self, error: Exception | None) -> None:
        self._over = True
        if not self._is_unreadable:
            self._tell_end(error)

    def _tell_end(self, error: Exception | None) -> None:
        if error is not None and self._errors_too:
            self._feed.put(self._wrap(error))
            error = None
        self._feed.end(self._place, error)


class CallStream(Generic[T]):
    """Items as they arrive: `for item in stream` in a thread, `async for` on the peer loop or any other.

    `close()`, or dropping the stream, gives up what has not arrived. Raises, after the items that had
    arrived, what the calls behind it failed with.
    """

    def __init__(self, feed: StreamBuffer[T]) -> None:
        self._feed = feed
        self._owners = [role_owners.find_owner(source.role) for source in feed.sources]
        """The worker groups that this keeps alive."""

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        while True:
            try:
                found = self._feed.take()
            except Closed:
                end_left_over()
                raise
            if isinstance(found, tuple):
                return found[0]
            self._feed.endpoint.mailbox.refuse_blocking("`for`", "`async for`")
            found.result()

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        while True:
            try:
                found = self._feed.take()
            except StopIteration:
                raise StopAsyncIteration from None
            if isinstance(found, tuple):
                return found[0]
            await found

    def close(self) -> None:
        """Give up what has not arrived. Again: nothing."""
        self._feed.close()

    def __del__(self) -> None:
        self._feed.close()
