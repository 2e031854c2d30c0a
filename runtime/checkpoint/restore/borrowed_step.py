"""Read a step from the memory that an agent has lent, which has only this rank's part of it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import cast

from runtime.agent.checkpoints.save_messages import LentCopy
from runtime.checkpoint.format.blobs import FORMAT
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.identity import SaverIdentity
from runtime.storage.store import Store


class BorrowedStep(SavedStep):
    """A step that is read from `memory_fd`, with checksums, until another rank's part is needed.

    `open_written` waits for the write of the step, and returns the step as it is in storage.
    """

    def __init__(
        self,
        copy: LentCopy,
        memory_fd: int,
        saver: SaverIdentity,
        path: str,
        open_written: Callable[[], SavedStep],
    ) -> None:
        ranks: list[dict[str, str]] = [{}] * saver.world
        ranks[saver.rank] = {name: blob_id for name, (blob_id, _, _) in copy.blobs.items()}
        extents = {blob_id: [[saver.rank, at, size]] for blob_id, at, size in copy.blobs.values()}
        manifest = {
            "format": FORMAT,
            "step": copy.step,
            "folder": "",
            "ranks": ranks,
            "blobs": extents,
        }
        super().__init__(cast(Store, _MemoryStore(memory_fd, path)), manifest)
        self._open_written = open_written

    @cached_property
    def summary_text(self) -> bytes:
        """Switch to storage, since each question about another rank begins with the summary.

        The restore goes on with its plan, in which the ids of the blobs stay valid. To begin anew
        would call `state_dict()` again on only some ranks, and that call may be a collective.
        """
        written = self._open_written()
        self.ranks = written.ranks
        self.blobs = written.blobs
        return written.summary_text


class _MemoryStore:
    """The part of a `Store` that `BlobReader` needs, for one file in memory."""

    is_file_system = True
    concurrent_reads = 8

    def __init__(self, fd: int, path: str) -> None:
        self._fd = fd
        self.path = f"the memory for {path}"

    def open_subfolder(self, _name: str) -> _MemoryStore:
        return self

    @contextmanager
    def open_range(
        self, _name: str, start: int, _size: int
    ) -> Iterator[Callable[[memoryview], int]]:
        def read_into(buffer: memoryview) -> int:
            nonlocal start
            count = os.preadv(self._fd, [buffer], start)
            start += count
            return count

        yield read_into
