"""Messages on a byte stream: what the local lane writes, and how it is taken apart again. No I/O.

    12 bytes    three little-endian numbers: bytes of part 0, count of the other parts, file descriptors
    8 each      the size of every other part; `SHARED` is set where a `HANDLE` stands in its place: which of the
                descriptors that come along, where in its memory, how many bytes
    the rest    part 0, then the other parts, as they are

The parts are those of `wire.frames`. Small messages are received many at a time into one space that all links of
a process share. A message that holds a large part, or more than the space, is received into memory of its own:
nothing of it is copied again, and nothing of it is more than was announced.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Sequence

from runtime.errors import WireError
from runtime.transport.memory import allocate
from runtime.wire.frames import Buffer, FrameLimits

PREFIX = struct.Struct("<III")
SHARED = 1 << 63
"""In the size of a part: it is a handle."""
LARGE = 64 * 1024
"""From that size on a part is written from where it lies and received into memory of its own."""
SPACE = 4 * 1024 * 1024
"""Bytes of the shared space; more than any table of sizes."""
HANDLE = struct.Struct("<IQQ")

_ALIGNED = 64
_NOTHING = memoryview(b"")
_TURN = 64 * 1024
"""Small messages are received so much at a time: others have their turn."""


def new_space() -> memoryview:
    """Not resident until it is used."""
    return memoryview(mmap.mmap(-1, SPACE))


def encode(parts: Sequence[Buffer], shared: frozenset[int], descriptors: int) -> list[Buffer]:
    """What to write for the parts of one message, the small ones joined. `shared`: which are handles."""
    sizes: list[int] = []
    count = len(parts) - 1
    first = small = bytearray(PREFIX.size + 8 * count)
    chunks: list[Buffer] = [first]
    for index, part in enumerate(parts):
        view = part if type(part) is bytes else memoryview(part).cast("B")
        sizes.append(len(view) | SHARED if index in shared else len(view))
        if len(view) < LARGE:
            small += view
        else:
            small = bytearray()
            chunks += view, small
    struct.pack_into(f"<III{count}Q", first, 0, sizes[0], count, descriptors, *sizes[1:])
    return list(filter(len, chunks))


class StreamDecoder:
    """Takes the messages of one stream apart: receive into `room()`, say how much came when asking for the `next`
    message, and ask again until there is none. `space` is shared: all that is done without a pause."""

    def __init__(self, space: memoryview, limits: FrameLimits) -> None:
        self.descriptors = 0
        """That belong to the last message."""
        self.shared: list[int] = []
        """Which parts of the last message are handles."""
        self._space = space
        self._limits = limits
        self._at = self._end = 0
        self._rest = b""
        self._own, self._lengths, self._filled = _NOTHING, list[int](), 0
        """Memory of a message that is too large for the space."""

    def room(self) -> memoryview:
        """Where the next bytes go."""
        if self._lengths:
            return self._own[self._filled :]
        self._at, self._end = 0, len(self._rest)
        if self._end:
            self._space[: self._end] = self._rest
            self._rest = b""
        return self._space[self._end : self._end + _TURN]

    def next(self, came: int = 0) -> list[Buffer] | None:
        """The parts of the next message; None when there is none yet. `came`: bytes received since the last
        time. Raises `WireError`."""
        if self._lengths:
            return self._next_own(came)
        at, end = self._at, self._end + came
        self._end = end
        start = at + 12
        if start > end:
            return self._keep() if at < end else None
        head, count, self.descriptors = PREFIX.unpack_from(self._space, at)
        if count == 0 and start + head <= end:
            self._at = start + head
            if self.shared:
                self.shared = []
            return [self._space[start : start + head].tobytes()]
        return self._parts(start, head, count)

    def _keep(self) -> list[Buffer] | None:
        """Wait for more. Others use the space meanwhile."""
        self._rest = self._space[self._at : self._end].tobytes()
        self._at = self._end = 0
        return None

    def _parts(self, start: int, head: int, count: int) -> list[Buffer] | None:
        limits = self._limits
        if not 0 < head <= limits.batch_bytes:
            raise WireError("oversized header", f"{head} bytes, at most {limits.batch_bytes}")
        if count > limits.buffers:
            raise WireError("buffer count", f"{count}, at most {limits.buffers}")
        table = start + 8 * count
        if table > self._end:
            return self._keep()
        lengths, self.shared = [head, *struct.unpack_from(f"<{count}Q", self._space, start)], []
        for index, size in enumerate(lengths):
            if size == SHARED + HANDLE.size:
                self.shared.append(index)
                lengths[index] = HANDLE.size
            elif size > limits.buffer_bytes:
                raise WireError("oversized buffer", f"{size} bytes, at most {limits.buffer_bytes}")
        stop = table + sum(lengths)
        self._at = min(stop, self._end)
        came = self._space[table : self._at]
        if max(lengths) < LARGE and stop - table < SPACE // 2:
            if table + len(came) < stop:
                self._at = start - PREFIX.size
                return self._keep()
            return _carve(lengths, came)
        first = -head % _ALIGNED  # so that the buffers begin where tensors may
        self._own, self._lengths = allocate(first + sum(lengths))[first:], lengths
        self._own[: len(came)] = came
        return self._next_own(len(came))

    def _next_own(self, came: int) -> list[Buffer] | None:
        """`came`: bytes that were received into the message's own memory."""
        self._filled += came
        if self._filled < len(self._own):
            return None
        parts = _carve(self._lengths, self._own)
        self._own, self._lengths, self._filled = _NOTHING, [], 0
        return parts


def _carve(lengths: list[int], memory: memoryview) -> list[Buffer]:
    """The parts. Small ones are copied, lest one of them keeps all the others in memory."""
    made: list[Buffer] = []
    for length in lengths:
        part, memory = memory[:length], memory[length:]
        made.append(part if length >= LARGE else bytearray(part))
    return made
