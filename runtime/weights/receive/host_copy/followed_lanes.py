"""Take the buckets of an attempt from the host copy, as its writer adds them."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch

from runtime.weights.receive.host_copy.buckets import HostBuckets
from runtime.weights.receive.host_copy.writing import CopyFollower, WriterStopped
from runtime.weights.receive.update_waits import AttemptFailed, AttemptWaiter


class FollowedLanes:
    """The buckets that another receiver of this host writes, or has written.

    This takes the place of `GroupLanes` in a follower on `device`.
    """

    def __init__(
        self,
        follower: CopyFollower,
        buckets: HostBuckets,
        device: torch.device,
        waiter: AttemptWaiter,
        note_progress: Callable[[], None],
    ) -> None:
        self._follower = follower
        self._buckets = buckets
        self._device = device
        self._waiter = waiter
        self._note_progress = note_progress

    def post_round(self, *_: object) -> None:
        """Do nothing, since the writer asks for the round."""

    def finish_round(self, number: int) -> dict[int, Iterator[torch.Tensor]]:
        """Wait until a round is written, and return for each source its bytes of each run."""
        try:
            while not self._follower.has_round(number):
                self._wait_for_writer(number)
        except WriterStopped:
            raise AttemptFailed("the receiver that fetched for this host has stopped") from None
        runs_by_source = self._buckets.split_round(number, self._device)
        return {source: iter(runs) for source, runs in runs_by_source.items()}

    def _wait_for_writer(self, number: int) -> None:
        """Wait for any step of the writer. One that replaces another begins at the first round."""
        copy = self._follower.copy
        header = copy.read_header()

        def has_advanced() -> bool:
            # Report progress while waiting, so that the sources do not take this rank for stalled
            # and drop its pins. If anybody is stalling, it is the rank that writes the copy.
            self._note_progress()
            return self._follower.has_round(number) or copy.read_header() != header

        if not self._waiter.poll(has_advanced, header.writer):
            copy.stop_following(self._follower.publication)
            raise AttemptFailed(f"{header.writer}, which fetches for this host, makes no progress")
