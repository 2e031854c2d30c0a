"""One end of a link over a unix socket: the records that wait to leave, and those that come in.

The first record of a pass of the loop leaves at once, those after it as one message, and so do those that are sent
while we receive. Records that the kernel has no room for wait as they are; nothing is copied for that.

Buffers in shared memory do not go through the socket: the descriptor of the memory comes with the message, and the
receiver says RELEASED when it needs it no longer. Both ends count the descriptors that have passed: so each has a number.
That message wakes two loops, so it is sent once in `_RELEASE_S` at most. Meanwhile the newest number rides with whatever
leaves anyway; to hear a number twice does no harm.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import struct
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial

from runtime.errors import MisuseError, WireError
from runtime.transport import shared_memory
from runtime.transport.base import Buffer, Receiver, Record, TrafficClass
from runtime.transport.failures import describe_rejection, report_failure
from runtime.transport.link_timer import Timed
from runtime.transport.outbox import Outbox
from runtime.transport.settings import SocketSettings
from runtime.transport.unix_connection import MAX_DESCRIPTORS, Pipe
from runtime.transport.unix_framing import HANDLE, PREFIX, StreamDecoder, encode, new_space
from runtime.wire import frames

_log = logging.getLogger(__name__)

_MOMENT_S = 0.0001
_RELEASE_S = 0.005
_SMALL_BYTES = 4096


class UnixHub:
    """What the links of a transport share: who we are, whom to tell, which of them are to be written."""

    def __init__(
        self,
        peer: str,
        settings: SocketSettings,
        receiver: Receiver,
        handshake: Callable[[UnixLink, frames.RecordBatch], None],
        forget: Callable[[UnixLink], None],
    ) -> None:
        """`handshake` is told of messages about the link itself, `forget` when one has ended."""
        self.peer = peer
        self.settings = settings
        self.received = receiver.on_record
        self.lost = receiver.on_link_lost
        self.handshake, self.forget = handshake, forget
        self.counts = defaultdict[str, int](int)  # counts in half the time of a `Counter`
        self.rejected: Counter[str] = Counter()
        self.linger_s = settings.linger_s
        self.space = new_space()
        self.loop = asyncio.get_running_loop()
        self.corked = False
        """Records wait for the end of this pass, or until what came in is dealt with."""
        self.dirty: list[UnixLink] = []
        self._corked_for_pass = False
        self._sent_at = 0.0

    def is_lone(self) -> bool:
        """May a record leave at once? Not if another one has a moment ago: then it waits for the end of this pass, and so do
        those after it."""
        before, self._sent_at = self._sent_at, self.loop.time()
        if self._sent_at - before >= _MOMENT_S:
            return True
        self.corked = self._corked_for_pass = True
        self.loop.call_soon(self._uncork)
        return False

    def _uncork(self) -> None:
        self._corked_for_pass = False
        self.flush_dirty()

    def flush_dirty(self) -> None:
        self.corked = self._corked_for_pass
        if self.dirty:
            dirty, self.dirty = self.dirty, []
            for link in dirty:
                link.dirty = False
                link.flush()

    def reject(self, link: UnixLink, error: WireError) -> None:
        """End a link for what came by it."""
        self.rejected[error.reason] += 1
        if self.rejected[error.reason] == 1:
            text = "%s: dropped the connection of %s: %s (others like it are only counted)"
            _log.warning(text, self.peer, link.peer or "a stranger", error)
        link.say(frames.BYE, str(error))
        link.end(describe_rejection(error))


class UnixLink(Timed):
    """One end of a link. Implements `base.Link`."""

    delivers_after_death = True

    def __init__(
        self, hub: UnixHub, peer: str, traffic_class: TrafficClass, *, outbound: bool
    ) -> None:
        settings = hub.settings
        self.peer = peer
        self.traffic_class = traffic_class
        self.outbound = outbound
        self.up = False
        """Both sides know each other: records may flow."""
        self.ended = self.closing = self.dirty = False
        self.pipe: Pipe | None = None
        self._hub = hub
        self._early = settings.batch_bytes
        self._limits = settings.limits
        self._outbox = Outbox(settings.batch_bytes, settings.limits)
        self._decoder = StreamDecoder(hub.space, settings.limits)
        self._lent: dict[int, shared_memory.SegmentUse] = {}
        """Memory of ours that the other end uses, by number."""
        self._sent_descriptors = self._got_descriptors = 0
        self._released: deque[bytes] = deque()
        """Memory of the other end's that we need no longer; below 0: it may not be used again."""
        self._tells = False
        self._has_received = False
        self._rider = b""
        """The newest of them, as a message. Threads may lose or repeat it: all are told in their time."""

    # sending

    def send(self, record: Record, ordered: bool = True) -> None:
        header, buffers = record
        size = len(header)
        if buffers or size > self._early:
            try:
                size = frames.check_record(record, self._limits)
            except WireError as error:
                raise MisuseError(f"too large to be sent to {self.peer}: {error}") from None
        if self.closing or self.ended:
            return
        outbox, hub, pipe = self._outbox, self._hub, self.pipe
        free = self.up and pipe is not None and not (hub.corked or outbox.queued or pipe.unsent)
        if free and (size >= self._early or hub.is_lone()):
            self._write_records(pipe, (record,), size)  # type: ignore[arg-type]
            return
        outbox.put(record, size)
        if outbox.queued >= self._early or (not hub.corked and hub.is_lone()):
            self.flush()
        elif not self.dirty:
            self.dirty = True
            hub.dirty.append(self)

    def send_now(self, record: Record) -> bool:
        header, buffers = record
        pipe = self.pipe
        if buffers or len(header) > _SMALL_BYTES or not self.up or self.closing or pipe is None:
            return False
        rider, self._rider = self._rider, b""
        return pipe.write_now(rider + _framed(*frames.encode_batch((record,))))

    def flush(self) -> None:
        """Write what waits, as far as the kernel takes it."""
        outbox, pipe = self._outbox, self.pipe
        if not self.up or pipe is None:
            return
        while outbox.queued and not pipe.unsent:
            records, size = outbox.take()
            self._write_records(pipe, records, size)
        if self.closing and not self.count_queued_bytes():
            self.say(frames.BYE, "closed by the peer")
            self.drop()

    def _write_records(self, pipe: Pipe, records: Sequence[Record], size: int) -> None:
        try:
            self._write(pipe, frames.encode_batch(records))
        except Exception as error:  # noqa: BLE001 - the link ends
            self.stop_sending(error)
            return
        counts = self._hub.counts
        counts["messages_out"] += 1
        counts["records_out"] += len(records)
        counts["bytes_out"] += size

    def _write(self, pipe: Pipe, parts: list[Buffer]) -> None:
        rider, self._rider = self._rider, b""
        if len(parts) == 1:
            pipe.write(rider + _framed(parts[0]))
            return
        lent: dict[shared_memory.SharedSegment, shared_memory.SegmentUse] = {}
        handles: dict[int, bytes] = {}
        for index, part in enumerate(parts):
            shown = shared_memory.find_segment_use(part)
            if shown is None or shown.memory.fd < 0:
                continue
            if shown.memory in lent or len(lent) < MAX_DESCRIPTORS:
                lent[shown.memory] = shown
                place = list(lent).index(shown.memory)
                handles[index] = HANDLE.pack(place, shared_memory.offset_of(part, shown), len(part))
        chunks = _encode(rider, parts, handles, len(lent))
        if not lent:
            pipe.put(chunks)
            return
        for shown in lent.values():
            self._lent[self._sent_descriptors] = shown
            self._sent_descriptors += 1
        encode_without = partial(self._encode_without_descriptors, rider, parts, len(lent))
        pipe.lend(chunks, [memory.fd for memory in lent], encode_without)

    def _encode_without_descriptors(
        self, rider: bytes, parts: list[Buffer], count: int
    ) -> list[Buffer]:
        """Encode the last message with its bytes, since its `count` descriptors have not passed."""
        for _ in range(count):
            self._sent_descriptors -= 1
            del self._lent[self._sent_descriptors]
        return _encode(rider, parts, {}, 0)

    def say(self, kind: int, *texts: str) -> None:
        """Write a message about the link itself, unless another one is being written."""
        records = [_text_record(text) for text in texts]
        if self.pipe is not None and not self.pipe.unsent:
            self._write(self.pipe, frames.encode_batch(records, kind))

    def count_queued_bytes(self) -> int:
        return self._outbox.queued + (self.pipe.unsent if self.pipe is not None else 0)

    # receiving

    def readable(self) -> bool:
        """Receive once, and hand on what is complete. False when nothing came."""
        hub, decoder, pipe = self._hub, self._decoder, self.pipe
        assert pipe is not None
        hub.corked = True
        try:
            count = pipe.receive(decoder.room())
            if count:
                self._has_received = True
                parts = decoder.next(count)
                while parts is not None:
                    self._take(pipe, parts)
                    parts = decoder.next() if not self.ended else None
            else:
                self.end("connection lost")
        except (BlockingIOError, InterruptedError):
            return False
        except ConnectionError as error:
            self.end(self._describe_reset(error))
        except WireError as error:
            hub.reject(self, error)
        except Exception as error:  # noqa: BLE001 - the link ends
            self._fail(error)
        finally:
            hub.flush_dirty()
        return True

    def _describe_reset(self, error: ConnectionError) -> str:
        if self.outbound and not self._has_received:  # see `listener.Acceptor`
            return (
                f"{self.peer} has not accepted the connection. If it has too many open files, "
                "raise `ulimit -n`"
            )
        return f"connection lost: {error}"

    def _fail(self, error: Exception) -> None:
        """End the link for a fault of this process, and tell the other end why."""
        reason = report_failure(self._hub.peer, self, error)
        try:
            self.say(frames.BYE, reason)
        finally:
            self.end(reason)

    def _take(self, pipe: Pipe, parts: list[Buffer]) -> None:
        if self._decoder.shared:
            self._open(pipe, parts)
        batch = frames.decode_batch(parts, self._limits)
        if batch.kind == frames.RELEASED and self.up:
            self._take_back(batch)
            return
        if batch.kind != frames.DATA or not self.up:
            self._hub.handshake(self, batch)
            return
        counts, received = self._hub.counts, self._hub.received
        counts["messages_in"] += 1
        counts["records_in"] += len(batch.records)
        counts["bytes_in"] += sum(map(len, parts))
        for record in batch.records:
            if self.closing or self.ended:
                break
            try:
                received(self, record)
            except Exception as error:  # noqa: BLE001 - the link ends
                self._fail(error)

    # shared memory

    def _open(self, pipe: Pipe, parts: list[Buffer]) -> None:
        """Put the bytes that they stand for in the place of handles. Raises `WireError`."""
        views = []
        for descriptor in pipe.descriptors(self._decoder.descriptors):
            released = partial(self._release, self._got_descriptors)
            self._got_descriptors += 1
            views.append(shared_memory.receive(descriptor, released))
        for index in self._decoder.shared:
            place, offset, size = HANDLE.unpack(parts[index])
            if place >= len(views) or offset + size > len(views[place]):
                raise WireError("malformed handle", f"{size} bytes at {offset} of {place}")
            parts[index] = views[place][offset : offset + size]

    def _release(self, number: int, again: bool) -> None:
        """On any thread, wherever the collector runs."""
        said = struct.pack("<q", number if again else -number - 1)
        self._released.append(said)
        self._rider = _release_message(said)
        if not self._tells:
            self._tells = True
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._hub.loop.call_soon_threadsafe(self._tell_released)

    def _tell_released(self) -> None:
        self._tells = False  # whoever appends after this line calls us again
        if self._released and self.up and self.pipe is not None:
            self._tells, self._rider = True, b""
            self._hub.loop.call_later(_RELEASE_S, self._tell_released)
            numbers = [self._released.popleft() for _ in range(len(self._released))]
            self.pipe.write(_release_message(b"".join(numbers)))

    def _take_back(self, batch: frames.RecordBatch) -> None:
        text = batch.records[0].header if len(batch.records) == 1 else b""
        if not text or len(text) % 8:
            raise WireError("malformed release", f"{len(text)} bytes")
        for number in struct.unpack(f"<{len(text) // 8}q", text):
            shown = self._lent.pop(max(number, -number - 1), None)
            if shown is not None and number < 0:
                shown.memory.again = False

    # life

    def set_up(self) -> None:
        """The other end has said who it is."""
        self.up = True
        if not self.closing:
            self.stop_timer()
        self.flush()

    def stop_sending(self, error: Exception) -> None:
        """Give up what waits to leave, since a write has failed with `error`."""
        assert self.pipe is not None
        self.pipe.mute()
        self._outbox.clear()
        if isinstance(error, ConnectionError):
            return  # The other end has closed. What it has sent is still to be read.
        reason = report_failure(self._hub.peer, self, error)
        bye = frames.encode_batch([_text_record(reason)], frames.BYE)
        self.pipe.write_last(_framed(*bye))
        # Not at once: whoever is sending a call now has yet to note that it went by this link.
        self._hub.loop.call_soon(self.end, reason)

    def close(self) -> None:
        if self.closing or self.ended:
            return
        self.closing = True
        self.stop_timer()
        self.timer = self._hub.loop.call_later(self._hub.linger_s, self.drop)
        if self.up:
            self.flush()
        elif not self.count_queued_bytes():
            self.drop()

    def end(self, reason: str) -> None:
        """The link is lost."""
        if not self.ended:
            silent = self.closing or not (self.outbound or self.up)
            self.drop()
            if not silent:
                self._hub.lost(self, reason)

    def drop(self) -> None:
        """End without telling the receiver."""
        if self.ended:
            return
        self.ended, self.up = True, False
        self.stop_timer()
        pipe, self.pipe = self.pipe, None
        if pipe is not None:
            pipe.close()
        for shown in self._lent.values():  # the other end may go on reading them
            shown.memory.again = False
        self._lent.clear()
        self._outbox.clear()
        self._hub.forget(self)


def _encode(
    rider: bytes, parts: list[Buffer], handles: dict[int, bytes], descriptors: int
) -> list[Buffer]:
    """Return the chunks of a message, in which `handles` take the place of some parts."""
    written = [handles.get(index, part) for index, part in enumerate(parts)]
    first, *others = encode(written, frozenset(handles), descriptors)
    return [rider + first, *others]


def _text_record(text: str) -> Record:
    return Record(text.encode("utf-8", "replace")[:4096])


def _framed(part: Buffer) -> bytes:
    return PREFIX.pack(len(part), 0, 0) + part


def _release_message(numbers: bytes) -> bytes:
    return _framed(*frames.encode_batch([Record(numbers)], frames.RELEASED))
