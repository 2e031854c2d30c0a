"""Declare how the members of a `TensorGroup` agree on a transfer. The tensor is in none of these.

A receiver sends `RequestTensor`, which is answered when the sender has come too. The tensor then
moves through a side group of the two. At last the receiver sends `ConfirmTensor`.

If a side group is new and uses NCCL, a *trial* comes before the tensor: the sender sends one round
of zeros, and the receiver says with `ReportTrial` whether that has arrived. If it has not, gloo
takes over.
"""

from __future__ import annotations

from typing import Literal

from runtime.base.messages import Payload, Request
from runtime.weights.control.messages import Participant, SideGroupSpec


class TransferTerms(Payload):
    """What both ends of a transfer must agree on. gloo and NCCL check none of it."""

    kind: Literal["send", "broadcast"]
    roles: tuple[str, ...]
    shape: tuple[int, ...]
    dtype: str


class TransferVerdict(Payload):
    """Says why a transfer has failed, or by an empty `reason` that it has not."""

    reason: str = ""
    is_misuse: bool = False
    lost: Participant | None = None
    """The member whose loss has ended the transfer, if that is known."""
    cause: str = ""


class SenderAnswer(Payload):
    """Gives the side group that will bring the tensor, or a refusal. With neither, time is up."""

    group: SideGroupSpec | None = None
    refusal: TransferVerdict | None = None
    trial_timeout_s: float | None = None
    """If this is given, the transfer begins with trials that may take so long."""


class RequestTensor(Request[SenderAnswer], tag="request tensor"):
    """Waits until the sender has come, and for a broadcast all other receivers too.

    The sender keeps the time, so that it never begins a transfer that the receiver has given up.
    """

    token: str
    """Names this receiver's part of the transfer."""
    group_name: str
    receiver: Participant
    terms: TransferTerms
    open_groups: tuple[str, ...] = ()
    """The ids of the receiver's open side groups."""
    timeout_s: float | None = None


class ReportTrial(Request[SenderAnswer], tag="report trial"):
    """Asks for the side group that will bring the tensor, once all receivers have reported.

    The receivers of a broadcast that need no trial send this too. If they began to receive, they
    would take the trials of the others for a stall.
    """

    token: str
    failure: str = ""


class ConfirmTensor(Request[TransferVerdict], tag="confirm tensor"):
    """Says that the tensor has arrived. It is answered when all receivers have said so."""

    token: str


class AbortTransfer(Request[None], tag="abort transfer"):
    """Tells the other end that this one has given the transfer up."""

    token: str
    verdict: TransferVerdict
