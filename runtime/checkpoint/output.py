"""Write a file of an export so that a failure leaves the one before."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO

from runtime.storage.files import FileSystem


@contextmanager
def replace_atomically(path: str) -> Iterator[IO[bytes]]:
    """Open a file that gets the name `path` only if the block ends well."""
    # Two exports to one path must not write into the same file.
    temporary = f"{path}.{secrets.token_hex(4)}.part"
    try:
        with open(temporary, "wb") as file:
            yield file
            if not file.closed:
                close_durably(file)
        os.replace(temporary, path)
        FileSystem().sync_directory(os.path.dirname(path) or os.curdir)
    finally:
        with suppress(OSError):
            os.unlink(temporary)


def close_durably(file: IO[bytes]) -> None:
    """Close a file once it is on the disk. Otherwise a loss of power may leave only its name."""
    file.flush()
    os.fsync(file.fileno())
    file.close()
