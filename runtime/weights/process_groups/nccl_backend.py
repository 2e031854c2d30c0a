"""Move the tensors of a side group from GPU to GPU, with NCCL.

All that side groups assume about torch's `ProcessGroupNCCL` is in this file. It has run with both
of torch's backends above the tests' mock of NCCL, and never on a real GPU.

The threads of all side groups post under one lock. Only connecting and the first message to a
member are exempt, since they wait for that member, and two senders may meet two receivers in
different orders. If those hold each other up, a transfer stalls and is repeated, and the training
goes on.

Groups are made under `TORCH_NCCL_BLOCKING_WAIT=1`, which starts no watchdog that would end the
process after a peer's death.
"""

from __future__ import annotations

import functools
import logging
import math
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from runtime.base import torch_versions
from runtime.weights.process_groups.group_backend import PostedWork, TensorMessage

logger = logging.getLogger(__name__)

_OLDEST_NCCL = (2, 27)
"""Before 2.25 an abort may hang, and in 2.26 a non-blocking communicator (pytorch#153960)."""
_MAX_CHANNELS = 4
"""Each channel takes GPU memory, and a multiprocessor that the model cannot use meanwhile."""

_GROUP_VARIABLES = {
    # This gives the group no watchdog. After a peer's death a watchdog ends the process, even if
    # the group is aborted meanwhile. If it is told not to, it still signals the monitor of the
    # default group, which does.
    "TORCH_NCCL_BLOCKING_WAIT": "1",
    # Without a watchdog the flight recorder keeps pointers to events, so none may be freed.
    "TORCH_NCCL_CUDA_EVENT_CACHE": "1",
}
"""Settings that torch offers only as variables, and reads when it constructs a group."""
_variables_lock = threading.Lock()

_launch_lock = threading.Lock()
"""Is held while a batch is posted. NCCL's guide ("Thread Safety") forbids several threads to issue
operations on one GPU at a time, and each side group has a thread of its own.
"""
_LONGEST_LAUNCH_S = 1.0


def is_nccl_usable() -> bool:
    """Return whether torch has an NCCL whose operations can be aborted."""
    if not dist.is_nccl_available():
        return False
    version: tuple[int, ...] = torch.cuda.nccl.version()  # type: ignore[no-untyped-call]
    if version < _OLDEST_NCCL:
        _warn_of_old_nccl(version)
        return False
    return True


@functools.cache
def _warn_of_old_nccl(version: tuple[int, ...]) -> None:
    logger.warning(
        "any weights that leave this host go by gloo, through host memory, since this torch has "
        "NCCL %s. Sending them by NCCL needs %s or newer, which torch has from 2.8 on",
        ".".join(map(str, version)),
        ".".join(map(str, _OLDEST_NCCL)),
    )


class NcclBackend:
    """A `SideGroupBackend` for tensors on `device`, which no other member may use."""

    def __init__(
        self, store: Store, rank: int, size: int, timeout_s: float, device: torch.device
    ) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._timeout = timedelta(seconds=timeout_s)
        self._device = device
        self._group: Any = None
        self._unfinished_works: list[Any] = []
        self._connected_links: set[tuple[int, bool]] = set()
        """The members with which a message has been posted, each with the value of `is_send`."""
        self._is_aborted = False
        # torch orders NCCL's work against the current stream. On the default stream, the model
        # would wait for the transfer.
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def connect(self) -> None:
        """Wait until this member is connected to the others."""
        nccl: Any = dist.ProcessGroupNCCL
        options = nccl.Options()
        options._timeout = self._timeout
        options.config.blocking = 0  # Only such a communicator can be aborted inside a call.
        options.config.max_ctas = _MAX_CHANNELS
        _limit_polling(self._timeout)
        with _set_group_variables():
            self._group = torch_versions.construct_nccl_group(
                self._store, self._rank, self._size, options, self._device
            )
        self._group.eager_connect_single_device(self._device)

        # NCCL goes on connecting in the background. The first operation waits for that, under a
        # lock that `abort` needs. So it must not be one with the caller's tensors.
        with torch.cuda.stream(self._stream):
            sent, received = torch.zeros(2, 1, dtype=torch.uint8, device=self._device)
        to_itself = [
            TensorMessage(self._rank, sent, is_send=True),
            TensorMessage(self._rank, received, is_send=False),
        ]
        self.wait(self._post_batch(to_itself))

    def post(self, messages: Sequence[TensorMessage], ready: Any) -> list[PostedWork]:
        """Begin to move `messages` when the GPU has reached the event `ready`.

        The first message between two members waits here until both have posted it.
        """
        self._stream.wait_event(ready)
        links = {(message.rank, message.is_send) for message in messages}
        if not links <= self._connected_links:
            # Two senders may meet two receivers in different orders. If they waited for them
            # under the lock, all four would wait for each other.
            posted = self._post_batch(messages)
            self._connected_links |= links
            return [posted]

        while not self._is_aborted:
            if _launch_lock.acquire(timeout=_LONGEST_LAUNCH_S):
                try:
                    if not self._is_aborted:
                        return [self._post_batch(messages)]
                finally:
                    _launch_lock.release()
        raise RuntimeError("the group was aborted")

    def wait(self, posted: PostedWork) -> None:
        """Wait until the GPU has finished a batch."""
        # With a timeout, torch blocks the thread and not only the stream.
        with torch.cuda.stream(self._stream):
            posted.work.wait(self._timeout)
        self._unfinished_works.remove(posted.work)

    def abort(self) -> None:
        """End NCCL's kernels, and free the communicator."""
        self._is_aborted = True
        # A launch that is aborted half-way may poll until the time limit, and keep the lock.
        if _launch_lock.acquire(timeout=_LONGEST_LAUNCH_S):
            _launch_lock.release()
        if self._group is not None:
            self._group.abort()

    def destroy(self) -> None:
        """Drop the group. One that was made after `abort` is aborted now, or torch would warn."""
        with suppress(RuntimeError):
            self.abort()
            # After an aborted work, finalizing prints a C++ stack. Without it, torch only warns in
            # one line that the group was not finalized.
            if not self._unfinished_works:
                torch_versions.finalize_nccl_group(self._group)
        self._unfinished_works.clear()
        self._group = None

    def _post_batch(self, messages: Sequence[TensorMessage]) -> PostedWork:
        """Post `messages` as one operation, so that none of them waits for another."""
        with torch.cuda.stream(self._stream):
            self._group._start_coalescing()
            for rank, tensor, is_send in messages:
                begin = self._group.send if is_send else self._group.recv
                begin([tensor], rank, 0)  # NCCL has no tags.
            work = self._group._end_coalescing()
        self._unfinished_works.append(work)
        return PostedWork(work, tuple(message.rank for message in messages))


def _limit_polling(timeout: timedelta) -> None:
    """Limit how long torch polls for the end of a call to a non-blocking communicator.

    The old backend goes on polling after an abort, on a whole core and by default for 30 minutes.
    It reads the limit once, for all communicators, so a user who has such ones keeps the default.
    """
    names = ("TORCH_NCCL_NONBLOCKING_TIMEOUT", "TORCH_NCCL_USE_COMM_NONBLOCKING")
    if not any(name in os.environ for name in names):
        os.putenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout.total_seconds())))


@contextmanager
def _set_group_variables() -> Iterator[None]:
    """Set `_GROUP_VARIABLES` for the block, so that the user's own groups do not get them."""
    with _variables_lock:
        # Unlike `os.environ`, `putenv` changes nothing that the user's threads read or copy.
        for name, value in _GROUP_VARIABLES.items():
            os.putenv(name, value)
        try:
            yield
        finally:
            for name in _GROUP_VARIABLES:
                if name in os.environ:
                    os.putenv(name, os.environ[name])
                else:
                    os.unsetenv(name)
