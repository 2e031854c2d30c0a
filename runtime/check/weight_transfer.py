"""Time and verify transfers of weights between the ranks of the default process group.

Half of the hosts send and the others receive, as trainers and engines do. In a job of one host,
half of its ranks send.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from runtime.calls.group import RoleGroup
from runtime.check import collectives
from runtime.check.pairing import choose_senders
from runtime.control.public import barrier
from runtime.errors import RuntimeFault
from runtime.weights.receiver import WeightReceiver
from runtime.weights.sender import WeightSender
from runtime.worker.identity import current_worker

_MAX_BYTES = 64 << 20
_ALL_REDUCE_BYTES = 1 << 20


def measure_transfer(size: int) -> dict[str, Any]:
    """Transfer two versions of about `size` bytes, and return the time of the slowest receiver."""
    with _open_transfer("check-alone", size) as transfer:
        # Do not time the first update, since it also connects and allocates.
        transfer.publish(version=1)
        transfer.receive(version=1)
        transfer.verify(version=1)

        transfer.publish(version=2)
        seconds = transfer.receive(version=2)
        transfer.verify(version=2)
    slowest_s = collectives.find_maximum(seconds, transfer.device)
    # Report whether any receiver has used gloo. Even on GPUs, an old NCCL, a setting or a failure
    # to connect can cause that.
    has_used_gloo = collectives.find_maximum(transfer.has_used_gloo(), transfer.device) > 0
    return {
        "device": str(transfer.device),
        "backend": "gloo" if has_used_gloo else "NCCL",
        "bytes": transfer.size,
        "seconds": slowest_s,
    }


def transfer_during_all_reduces(size: int) -> None:
    """Connect anew and transfer a version, while all ranks run one all-reduce after the other.

    Trainers serve their weights while they train, so their NCCL helpers use the same GPUs
    meanwhile.
    """
    with _open_transfer("check-during-all-reduces", size) as transfer:
        tensor = collectives.allocate_tensor(_ALL_REDUCE_BYTES, transfer.device)
        transfer.publish(version=3)

        pool = ThreadPoolExecutor(max_workers=1)
        receiving = pool.submit(transfer.receive, version=3)
        pool.shutdown(wait=False)
        # The ranks decide together when to stop, so that all run equally many all-reduces.
        is_any_receiving = True
        while is_any_receiving:
            collectives.check_all_reduce(tensor)
            is_receiving = not receiving.done()
            is_any_receiving = collectives.find_maximum(is_receiving, transfer.device) > 0
        receiving.result()
        transfer.verify(version=3)


@contextmanager
def _open_transfer(name: str, size: int) -> Iterator[_Transfer]:
    """Yield this rank's part in a transfer. All ranks leave the block together."""
    with ExitStack() as stack:
        yield _Transfer(name, min(size, _MAX_BYTES), stack)
        barrier(name)


class _Transfer:
    """One rank's part in a transfer. It may send, receive, do both or do neither."""

    def __init__(self, name: str, size: int, stack: ExitStack) -> None:
        """Create this rank's sender and receiver. `stack` closes them."""
        me = current_worker().actor_info
        sender_by_receiver = choose_senders([actor.info.host for actor in RoleGroup(me.role)])
        self.device = collectives.get_own_device()
        self.size = size
        self._name = name
        self._rank = me.rank

        self._sender: WeightSender | None = None
        if me.rank in sender_by_receiver.values():
            self._sent = self._allocate()
            sender = WeightSender(f"{name}-{me.rank}", {"weight": self._sent}, ranks=[me.rank])
            self._sender = stack.enter_context(sender)

        self._receiver: WeightReceiver | None = None
        if me.rank in sender_by_receiver:
            self._sender_rank = sender_by_receiver[me.rank]
            self._received = self._allocate()
            receiver = WeightReceiver(
                f"{name}-{self._sender_rank}",
                {"weight": self._received},
                replica=[me.rank],
                share=False,
            )
            self._receiver = stack.enter_context(receiver)

    def publish(self, version: int) -> None:
        """Publish `version` if this rank sends, and wait until all senders have."""
        # Wait for all receivers first, so that no sender replaces a version that one has yet to
        # fetch.
        barrier(self._name)
        if self._sender is not None:
            self._sent.copy_(self._make_values(self._rank, version))
            self._sender.publish(version)
            # Overwrite the tensor at once, as a trainer would. If `publish` has returned before its
            # copy was complete, the receivers get these zeros, and `verify` fails.
            self._sent.zero_()
        barrier(self._name)

    def receive(self, version: int) -> float:
        """Fetch `version` if this rank receives, and return the seconds that this has taken."""
        if self._receiver is None:
            return 0.0
        began = time.perf_counter()
        self._receiver.update(min_version=version)
        return time.perf_counter() - began

    def has_used_gloo(self) -> bool:
        """Return whether this rank's last version has come by gloo."""
        return self._receiver is not None and self._receiver._state.backend_name == "gloo"

    def verify(self, version: int) -> None:
        """Raise `RuntimeFault` if this rank receives and lacks any value of `version`."""
        if self._receiver is None:
            return
        if not torch.equal(self._received.cpu(), self._make_values(self._sender_rank, version)):
            raise RuntimeFault(
                f"the weights of rank {self._sender_rank} have arrived on {self.device} "
                "with wrong values"
            )

    def _allocate(self) -> torch.Tensor:
        count = self.size // torch.int32.itemsize
        return torch.zeros(count, dtype=torch.int32, device=self.device)

    def _make_values(self, sender_rank: int, version: int) -> torch.Tensor:
        """Make values on the CPU that differ by position, by sender and by version."""
        first = 100 * sender_rank + version
        count = self.size // torch.int32.itemsize
        return torch.arange(first, first + count, dtype=torch.int32)
