"""Lend a restarted rank the copy of its held step, while that copy is being written."""

from __future__ import annotations

import asyncio
from typing import Any

from runtime.agent.checkpoints.held_copies import HeldCopy
from runtime.agent.checkpoints.rank_save import RankSave
from runtime.agent.checkpoints.save_messages import BorrowCopy, LentCopy, SaveEnded, pack_line
from runtime.processes import descriptors


class Lender:
    """Knows the saves of held steps on this host, from their offer until they are closed."""

    def __init__(self) -> None:
        self._borrowers: dict[RankSave, BorrowCopy] = {}
        """The request that each save answers, in the order of the offers."""
        self._copies: dict[RankSave, tuple[HeldCopy, str]] = {}
        """The copy that the master has chosen for each save, with the token of the save."""

    def add_offer(self, save: RankSave, borrower: BorrowCopy) -> None:
        """Make a borrower wait until it is clear whether `save` has a copy for it."""
        self._borrowers[save] = borrower
        save.outcome.add_done_callback(lambda _: self._forget(save))
        save.closed.add_done_callback(lambda _: self._forget(save))

    def add_copy(self, save: RankSave, copy: HeldCopy, token: str) -> None:
        """Take over the chosen copy, and let go of it when the save is over."""
        self._copies[save] = (copy, token)

    async def lend(self, request: BorrowCopy, to_trainer: asyncio.StreamWriter) -> None:
        """Send the newest copy of a rank once it is sealed, and then the outcome of its write."""
        while (save := self._find_newest_save(request)) is not None:
            ends: list[asyncio.Future[Any]] = [save.outcome, save.closed]
            await asyncio.wait([save.sealed, *ends], return_when=asyncio.FIRST_COMPLETED)
            if not any(end.done() for end in ends):
                break
        if save is None:
            return

        copy, token = self._copies[save]
        order = copy.order
        blobs = {name: (save.blob_ids[name], *place) for name, place in order.blobs.items()}
        jobs = sorted({order.job, *order.earlier_jobs})
        with to_trainer.get_extra_info("socket").dup() as connection:
            descriptors.send(connection, copy.memory.fileno())
        to_trainer.write(pack_line(LentCopy(order.begin.step, token, jobs, blobs)))

        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        error = save.outcome.result().error if save.has_outcome else "its master is lost"
        if not to_trainer.is_closing():
            to_trainer.write(pack_line(SaveEnded(error)))

    def _find_newest_save(self, request: BorrowCopy) -> RankSave | None:
        saves = [save for save, borrower in self._borrowers.items() if borrower == request]
        return saves[-1] if saves else None

    def _forget(self, save: RankSave) -> None:
        self._borrowers.pop(save, None)
        if save in self._copies:
            copy, _ = self._copies.pop(save)
            copy.close()
