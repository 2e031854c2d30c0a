"""Declare what a side group needs of gloo or NCCL."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import torch


class TensorMessage(NamedTuple):
    """A flat tensor that this member sends to the member `rank`, or receives from it."""

    rank: int
    tensor: torch.Tensor
    is_send: bool


class PostedWork(NamedTuple):
    """An operation that the backend has begun."""

    work: Any
    """What the backend needs to wait for it."""
    ranks: tuple[int, ...]
    """The members that have to do their part before it can end."""


class SideGroupBackend(Protocol):
    """One member's end of a process group. Its methods raise `RuntimeError`.

    One thread connects and posts, another one waits, and a third one may abort at any time.
    """

    def connect(self) -> None:
        """Wait until this member is connected to the others."""

    def post(self, messages: Sequence[TensorMessage], ready: Any) -> list[PostedWork]:
        """Begin to move `messages`, after the CUDA event `ready` if their tensors are on a GPU."""

    def wait(self, posted: PostedWork) -> None:
        """Wait until the tensors of `posted` have moved, for at most the group's time limit."""

    def abort(self) -> None:
        """End all operations and refuse new ones. When this returns, no tensor is in use."""

    def destroy(self) -> None:
        """Free the threads and descriptors. No other thread may be in the backend any more."""
