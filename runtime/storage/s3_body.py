"""Hold the bytes of one upload request where they are, and compute their checksums."""

from __future__ import annotations

import base64
import hashlib
import io
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Any


class Body:
    """The bytes of one request, as views of the caller's buffers."""

    def __init__(self, pieces: list[memoryview]) -> None:
        self.pieces = pieces

    def __len__(self) -> int:
        return sum(map(len, self.pieces))

    def compute_md5(self) -> str:
        """Return the value of the header Content-MD5."""
        digest = hashlib.md5(usedforsecurity=False)
        for piece in self.pieces:
            digest.update(piece)
        return base64.b64encode(digest.digest()).decode()

    def compute_crc32(self) -> str:
        """Return the value of the header x-amz-checksum-crc32."""
        checksum = 0
        for piece in self.pieces:
            checksum = zlib.crc32(piece, checksum)
        return base64.b64encode(checksum.to_bytes(4, "big")).decode()


class BodyFile(io.RawIOBase):
    """A `Body` as the file that boto3 asks for. A read returns a view, and ends with its piece."""

    def __init__(self, body: Body) -> None:
        self._pieces = body.pieces
        self._starts = [0, *accumulate(map(len, body.pieces))]
        self._size = len(body)
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int | None = -1) -> Any:
        if size is None or size < 0:
            return b"".join(iter(lambda: self.read(self._size), b""))
        if self._position >= self._size:
            return b""
        index = bisect_right(self._starts, self._position) - 1
        start = self._position - self._starts[index]
        data = self._pieces[index][start : start + size]
        self._position += len(data)
        return data

    def close(self) -> None:
        # boto3 leaves its requests to the garbage collector, and a view keeps a whole checkpoint.
        self._pieces = []
        super().close()


def cut_into_parts(buffers: Iterable[bytes | memoryview], part_size: int) -> Iterator[Body]:
    """Yield the same bytes, uncopied, in parts of `part_size`. Only the last may be smaller."""
    held: list[memoryview] = []
    room = part_size
    for buffer in buffers:
        rest = memoryview(buffer)
        while rest:
            taken = rest[:room]
            rest = rest[room:]
            held.append(taken)
            room -= len(taken)
            if not room:
                yield Body(held)
                held = []
                room = part_size
    if held:
        yield Body(held)
