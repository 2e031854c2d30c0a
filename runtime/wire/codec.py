"""The door to the codec: values, the arguments of calls, and errors, each as a body and buffers.

How values travel stands in `wire.values`, tensors in `wire.tensors`, exceptions in `wire.remote`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgpack

from runtime.errors import MisuseError, WireError
from runtime.wire.frames import Buffer
from runtime.wire.remote import decode_error, encode_error
from runtime.wire.values import Encoded, decode, encode, encode_leaves

__all__ = [
    "Encoded",
    "decode",
    "decode_arguments",
    "decode_error",
    "encode",
    "encode_arguments",
    "encode_error",
    "join_payloads",
    "split_payloads",
]

_pack = msgpack.Packer().pack  # runs no code of ours or of users while it packs: safe to share


def encode_arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None = None,
    *,
    pickle: bool = True,
    wait_for_gpu: bool = True,
    for_staging: bool = False,
) -> Encoded:
    """The arguments of one call. Raises `MisuseError` that names the argument that cannot be sent."""
    quick = encode_leaves(args) if not kwargs else None
    if quick is not None:
        return quick
    arguments = [list(args), dict(kwargs) if kwargs else None]
    try:
        return encode(
            arguments, pickle=pickle, what="", wait_for_gpu=wait_for_gpu, for_staging=for_staging
        )
    except MisuseError as error:
        raise MisuseError(_named(str(error))) from error.__cause__


def _named(text: str) -> str:
    """Say "argument 2" and "argument 'lr'" where `encode` says "[0][2]" and "[1]['lr']"."""
    for prefix in ("[0][", "[1]["):
        if text.startswith(prefix):
            name, _, rest = text[len(prefix) :].partition("]")
            return f"argument {name}{rest}"
    return f"the arguments{text}" if text.startswith(" ") else text


def decode_arguments(
    body: Buffer, buffers: Sequence[Buffer] = (), *, pickle: bool = True
) -> tuple[list[Any], dict[str, Any]]:
    """Positional and named arguments. Raises `WireError`, and nothing else."""
    value = decode(body, buffers, pickle=pickle)
    if type(value) is not list or len(value) != 2 or type(value[0]) is not list:
        raise WireError("malformed arguments")
    args, kwargs = value
    if kwargs is None:
        return args, {}
    if type(kwargs) is not dict or not {str}.issuperset(map(type, kwargs)):
        raise WireError("malformed arguments")
    return args, kwargs


# values that are passed on as they are: items of queues and streams


def join_payloads(head: Any, items: Sequence[Encoded] = ()) -> Encoded:
    """`head`, which is plain data, and values that stay encoded, as one parcel. Raises `MisuseError`."""
    try:
        body = _pack((head, [(body, len(buffers)) for body, buffers in items]))
    except (TypeError, ValueError, OverflowError) as error:
        raise MisuseError(f"cannot be sent: {error}") from error
    return Encoded(body, [buffer for _, buffers in items for buffer in buffers])


def split_payloads(joined: Encoded) -> tuple[Any, list[Encoded]]:
    """What was joined. Raises `WireError`, and nothing else."""
    body, buffers = joined
    try:
        head, items = msgpack.unpackb(body)
        made, at = [], 0
        for item, count in items:
            if type(item) is not bytes or type(count) is not int or count < 0:
                raise WireError("malformed items")
            made.append(Encoded(item, list(buffers[at : at + count])))
            at += count
    except (ValueError, TypeError) as error:
        raise WireError("malformed items", str(error)[:200]) from None
    if at != len(buffers):
        raise WireError("malformed items", f"{at} buffers announced, {len(buffers)} came")
    return head, made
