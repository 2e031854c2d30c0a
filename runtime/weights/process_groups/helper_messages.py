"""Declare what a sender and its helper say to each other, on the connection of one side group.

The sender asks, and the helper answers with a `HelperAnswer`.
"""

from __future__ import annotations

import socket
from multiprocessing.connection import Connection

import msgspec

from runtime.base.messages import Message
from runtime.processes import descriptors


class Connect(Message, tag="connect"):
    """Has the helper join the group in the sender's place."""

    rank: int
    size: int
    timeout_s: float
    gpu: str
    """The UUID of the sender's GPU. Its number depends on a mask that the program may change."""
    worker_address: str
    unique_id: bytes = b""
    """NCCL's id of the group."""


class UseMemory(Message, tag="memory"):
    """Replaces the memory in which the bytes of a round lie. The descriptor of its file follows."""

    size_bytes: int


class SendRound(Message, tag="round"):
    """Has the helper send the bytes that lie one after the other in the memory."""

    ranks: list[int]
    sizes: list[int]


class HelperAnswer(Message, tag="outcome"):
    """Says that the helper has done what it was asked, or why not."""

    failure: str = ""


HelperMessage = Connect | UseMemory | SendRound | HelperAnswer


class HelperConnection:
    """One end of a side group's connection. Once that is shut, its methods raise `OSError`."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end
        self._framing = Connection(end.dup().detach())

    def send(self, message: HelperMessage) -> None:
        self._framing.send_bytes(msgspec.msgpack.encode(message))

    def receive(self) -> HelperMessage:
        try:
            data = self._framing.recv_bytes()
        except EOFError:
            raise ConnectionResetError("the NCCL helper's connection is shut") from None
        message: HelperMessage = msgspec.msgpack.decode(data, type=HelperMessage)
        return message

    def close(self) -> None:
        self._framing.close()
        self.socket.close()


def receive_descriptor(end: socket.socket) -> int:
    descriptor = descriptors.receive(end)
    if descriptor is None:
        raise ConnectionResetError("the NCCL helper's connection is shut")
    return descriptor
