"""Declare what the two ends of a link tell each other about a stripe set, in STRIPES messages.

They come in this order:

    sender                  receiver
      │ ──── AskStripes ────▶ │    A receiver that has dialled the link repeats this.
      │ ◀─── OfferStripes ──▶ │    From the link's listener to its dialler, who connects.
      │ ◀─── StripesReady ─── │
      │ ──── CarryRest ─────▶ │    For each transfer.
      │ ◀─── CloseStripes ──▶ │    From an idle sender, or from an end that gives up.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from runtime.base.messages import Message
from runtime.errors import WireError

KEY_BYTES = 32

_Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class StripesMessage(Message):
    """A message about the stripe set with the random id `set_id`."""

    set_id: bytes


class AskStripes(StripesMessage, tag="ask"):
    """Asks for a stripe set of at most `count` stripes."""

    count: Annotated[int, msgspec.Meta(gt=0)]


class OfferStripes(StripesMessage, tag="offer"):
    """Names the port at which the stripes are expected, and has a secret for each."""

    port: int
    secrets: list[bytes]


class StripesReady(StripesMessage, tag="ready"):
    """Says that the receiver has all stripes, and their threads."""


class CarryRest(StripesMessage, tag="carry"):
    """Stands for the next piece and all later ones of its transfer, which come by the stripes."""

    key: _Key


class CloseStripes(StripesMessage, tag="close"):
    """Ends the stripe set, once it has carried what was announced before."""


_decoder = msgspec.msgpack.Decoder(
    AskStripes | OfferStripes | StripesReady | CarryRest | CloseStripes
)


def encode(message: StripesMessage) -> bytes:
    """Return the bytes that travel for `message`."""
    return msgspec.msgpack.encode(message)


def decode(data: bytes) -> StripesMessage:
    """Return the message in `data`. Raises `WireError`."""
    try:
        message: StripesMessage = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WireError("malformed message", str(error)[:200]) from None
    return message
