"""Move the tensors of a side group through host memory and TCP, with gloo."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from runtime.base import private_names
from runtime.calls.context import require_identity
from runtime.weights.process_groups.group_backend import PostedWork, TensorMessage
from runtime.weights.process_groups.group_store import GroupStore

_DATA_TAG = 0
"""Messages with the same tag arrive in the order in which they were posted."""
_UNUSED_TAG = 1
_SHORTEST_WAIT = timedelta(milliseconds=1)
"""To torch, a timeout of 0 means the group's own."""


class GlooBackend:
    """A `SideGroupBackend` for tensors in host memory."""

    def __init__(self, store: GroupStore, rank: int, size: int, timeout_s: float) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._timeout = max(timedelta(seconds=timeout_s), _SHORTEST_WAIT)
        self._group: Any = None

    def connect(self) -> None:
        """Wait until this member is connected to the others."""
        gloo: Any = dist.ProcessGroupGloo
        # Use gloo's private options to choose the network interface. Otherwise gloo would listen on
        # an interface of its own choice.
        operation = "moving tensors with gloo"
        private_names.require(operation, "torch", gloo, "_Options")
        options = gloo._Options()
        private_names.require(operation, "torch", options, "_devices", "_timeout", "_threads")
        options._devices = [gloo.create_device(**_choose_network())]
        options._timeout = self._timeout
        # Start only one worker thread. gloo uses these threads only for collectives, and this group
        # runs none.
        options._threads = 1
        self._group = gloo(self._store, self._rank, self._size, options)

    def post(self, messages: Sequence[TensorMessage], ready: None) -> list[PostedWork]:
        """Begin to move `messages`. This does not wait for any other member."""
        posted = []
        for rank, tensor, is_send in messages:
            begin = self._group.send if is_send else self._group.recv
            posted.append(PostedWork(begin([tensor], rank, _DATA_TAG), (rank,)))
        return posted

    def wait(self, posted: PostedWork) -> None:
        """Wait until a message has moved.

        For a message that has half arrived, only the time limit ends this wait. gloo wakes it
        neither when the connection breaks nor at `abort`.
        """
        posted.work.wait(self._timeout)

    def abort(self) -> None:
        """Close all connections."""
        if self._group is None:
            return
        # gloo's own `abort` does nothing, but a wait that times out closes all connections. So let
        # a receive time out. That needs a connection which is still open, so try each rank.
        unused = torch.empty(1, device="cpu")
        for rank in range(self._size):
            if rank != self._rank:
                with suppress(RuntimeError):
                    self._group.recv([unused], rank, _UNUSED_TAG).wait(_SHORTEST_WAIT)

    def destroy(self) -> None:
        """End gloo's threads, and stop listening."""
        self._group = None


def _choose_network() -> dict[str, str]:
    """Return the arguments of gloo's `create_device` that say where this process listens.

    By itself gloo would go by the host's name, which may resolve to any interface.
    """
    interfaces = os.environ.get("GLOO_SOCKET_IFNAME")
    if interfaces:
        return {"interface": interfaces.split(",")[0]}
    # Fall back to loopback, since the processes of a single-host job have no host address.
    return {"hostname": require_identity().host_address or "127.0.0.1"}
