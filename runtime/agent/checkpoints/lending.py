"""Lend a restarted rank the newest copy that its predecessor has left, while that is being written.

The copy is that of a held step, or of a durable save. Its write may have to wait for an earlier
one, so that the host has two copies already. The borrower's first save then waits for the earlier
write. If it replaced the lent copy, a kill during that save would lose the step that was restored.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

from runtime.agent.checkpoints.held_copies import HeldCopy
from runtime.agent.checkpoints.rank_save import RankSave
from runtime.agent.checkpoints.save_messages import (
    BorrowCopy,
    LentCopy,
    RoomFreed,
    SaveEnded,
    send_line,
)
from runtime.base.concurrency.freeing import wait_until_freed
from runtime.control.commits.messages import BeginSave, OfferHeldSteps
from runtime.processes import descriptors


@dataclass
class _LendableSave:
    """A save of this host, with the copy that it writes once that is known."""

    save: RankSave
    subject: tuple[str, str, int, int]
    """The path, the role, the rank and the number of ranks."""
    peer: str
    withdrawn: asyncio.Future[None]
    copy: HeldCopy | None = None
    has_trainer_ended: bool = False
    """A running trainer's copy is never lent, since that trainer will overwrite it."""

    def list_ends(self) -> list[asyncio.Future[Any]]:
        """Return the futures of which any one means that there is nothing to lend."""
        return [self.save.outcome, self.save.closed, self.withdrawn]

    def drop_copy(self) -> None:
        if self.copy is not None:
            self.copy.close()
            self.copy = None


class Lender:
    """Knows the saves of this host in the order of their steps, until they are closed."""

    def __init__(self) -> None:
        self._entries: dict[RankSave, _LendableSave] = {}

    def add_save(self, save: RankSave, source: BeginSave | OfferHeldSteps, peer: str) -> None:
        """Make a borrower wait until it is clear whether `save` has a copy for it."""
        withdrawn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = _LendableSave(save, _get_subject(source), peer, withdrawn)
        # A trainer never overwrites the copies that it has offered, even if it goes on.
        entry.has_trainer_ended = isinstance(source, OfferHeldSteps)
        self._entries[save] = entry
        save.outcome.add_done_callback(lambda _: entry.drop_copy())
        save.closed.add_done_callback(lambda _: self._entries.pop(save).drop_copy())

    def add_copy(self, save: RankSave, copy: HeldCopy) -> None:
        """Take over the copy that `save` writes, and let go of it when the save is over."""
        self._entries[save].copy = copy

    def withdraw(self, save: RankSave) -> None:
        """Send the borrowers of `save` to an earlier save."""
        self._entries[save].withdrawn.set_result(None)

    def note_end(self, peer: str) -> None:
        """Lend the copies of a process's durable saves from now on."""
        for entry in self._entries.values():
            entry.has_trainer_ended |= entry.peer == peer

    async def lend(self, request: BorrowCopy, to_trainer: asyncio.StreamWriter) -> None:
        """Send the newest copy of a rank once it is sealed, and then report on its write."""
        entry = await self._wait_for_sealed_copy(request)
        if entry is None:
            return
        assert entry.copy is not None
        save = entry.save
        order = entry.copy.order
        blobs = {name: (save.blob_ids[name], *place) for name, place in order.blobs.items()}
        jobs = sorted({order.job, *order.earlier_jobs})
        with to_trainer.get_extra_info("socket").dup() as connection:
            descriptors.send(connection, entry.copy.memory.fileno())
        send_line(to_trainer, LentCopy(order.begin.step, order.begin.token, jobs, blobs))

        await self._wait_until_one_copy_is_left(entry)
        send_line(to_trainer, RoomFreed())

        await asyncio.wait(entry.list_ends(), return_when=asyncio.FIRST_COMPLETED)
        error = save.outcome.result().error if save.has_outcome else "its master is lost"
        send_line(to_trainer, SaveEnded(error))

    async def _wait_for_sealed_copy(self, request: BorrowCopy) -> _LendableSave | None:
        """Return the newest open save of a rank once it is sealed, or None if none is lent."""
        while True:
            entries = [
                entry
                for entry in self._entries.values()
                if entry.subject == _get_subject(request)
                and entry.has_trainer_ended
                and not any(end.done() for end in entry.list_ends())
            ]
            if not entries:
                return None
            newest = entries[-1]
            if newest.save.sealed.done():
                # Lend no kept step. The borrower would take the step for stored, and might delete
                # the former best step, although the write can still fail.
                assert newest.copy is not None
                return None if newest.copy.order.is_kept else newest
            changes = [newest.save.sealed, *newest.list_ends()]
            await asyncio.wait(changes, return_when=asyncio.FIRST_COMPLETED)

    async def _wait_until_one_copy_is_left(self, entry: _LendableSave) -> None:
        """Wait until either the lent copy is freed, or the copies of all earlier writes."""
        save = entry.save
        # A withdrawn save does not count, since it only repeats an earlier one from the same copy.
        earlier_ends = [
            other.save.closed
            for other in self._entries.values()
            if other.subject == entry.subject and other is not entry and not other.withdrawn.done()
        ]
        # Wait for the turn too, which covers the copies of torchrun's earlier attempts.
        for end in [save.turn, *earlier_ends]:
            await asyncio.wait([end, save.closed], return_when=asyncio.FIRST_COMPLETED)
        await wait_until_freed()


def _get_subject(message: BeginSave | OfferHeldSteps | BorrowCopy) -> tuple[str, str, int, int]:
    return message.path, message.role, message.rank, message.world
