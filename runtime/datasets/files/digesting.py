"""Compute the digest of a file from the reads of its scan, which spares a second pass."""

from __future__ import annotations

import io
import os
from typing import IO, Any

from xxhash import xxh3_64

_CHUNK_BYTES = 1 << 20


class DigestingFile(io.RawIOBase):
    """Reads `file`, and hashes each byte once, however its reader seeks."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file: Any = file
        self._hash = xxh3_64()
        self._hashed_bytes = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return int(self._file.seek(offset, whence))

    def readinto(self, buffer: Any) -> int:
        known_bytes = self._hashed_bytes - self._file.tell()
        count: int = self._file.readinto(buffer)
        if 0 <= known_bytes < count:
            self._hash.update(memoryview(buffer)[known_bytes:count])
            self._hashed_bytes += count - known_bytes
        return count

    def finish_digest(self) -> str:
        """Read what the reader has passed over, and return the digest of the whole file."""
        self._file.seek(self._hashed_bytes)
        while chunk := self._file.read(_CHUNK_BYTES):
            self._hash.update(chunk)
        return self._hash.hexdigest()
