"""Write a file of an export so that a failure leaves the one before."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO


@contextmanager
def replace_atomically(path: str) -> Iterator[IO[bytes]]:
    """Open a file that gets the name `path` only if the block ends well."""
    temporary = f"{path}.part"
    try:
        with open(temporary, "wb") as file:
            yield file
        os.replace(temporary, path)
    finally:
        with suppress(OSError):
            os.unlink(temporary)
