"""Encodes and decodes values, the arguments of calls, and errors, each as a body and buffers.

This is the entry point of the codec. `value_format` describes how values travel, `tensors` how
tensors do, and `remote` how exceptions do.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgpack

from runtime.errors import MisuseError, WireError
from runtime.wire.frames import Buffer
from runtime.wire.remote import decode_error, encode_error
from runtime.wire.value_decoding import decode
from runtime.wire.value_format import Encoded
from runtime.wire.values import encode, encode_scalar_arguments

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

# Threads can share this packer, because it runs no Python code while it packs.
_pack = msgpack.Packer().pack


def encode_arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None = None,
    *,
    wait_for_gpu: bool = True,
    for_staging: bool = False,
    carries_futures: bool = False,
) -> Encoded:
    """Encode the arguments of one call. Raises `MisuseError`, naming one that cannot be sent."""
    arguments: list[Any]
    if kwargs:
        arguments = [list(args), dict(kwargs)]
    else:
        encoded = encode_scalar_arguments(args)
        if encoded is not None:
            return encoded
        arguments = [list(args), None]
    return encode(
        arguments,
        what=_name_argument,
        wait_for_gpu=wait_for_gpu,
        for_staging=for_staging,
        carries_futures=carries_futures,
    )


def _name_argument(path: Sequence[str]) -> str:
    """Name the part of `[args, kwargs]` at `path`, such as "argument 2" or "argument 'lr'[0]"."""
    if len(path) < 2 or not path[1].startswith("["):
        return "the arguments"
    index_or_keyword = path[1][1:-1]
    return f"argument {index_or_keyword}{''.join(path[2:])}"


def decode_arguments(
    body: Buffer, buffers: Sequence[Buffer] = (), *, pickle: bool = True
) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and the keyword arguments of a call. Raises only `WireError`."""
    value = decode(body, buffers, pickle=pickle)
    if type(value) is not list or len(value) != 2 or type(value[0]) is not list:
        raise WireError("malformed arguments")
    args, kwargs = value
    if kwargs is None:
        return args, {}
    if type(kwargs) is not dict or not {str}.issuperset(map(type, kwargs)):
        raise WireError("malformed arguments")
    return args, kwargs


# The items of queues and streams are passed on without being decoded.


def join_payloads(head: Any, items: Sequence[Encoded] = ()) -> Encoded:
    """Combine plain data in `head` and encoded `items` into one payload. Raises `MisuseError`."""
    try:
        item_table = [(item_body, len(item_buffers)) for item_body, item_buffers in items]
        body = _pack((head, item_table))
    except (TypeError, ValueError, OverflowError) as error:
        raise MisuseError(f"cannot be sent: {error}") from error
    buffers: list[Buffer] = []
    for _, item_buffers in items:
        buffers += item_buffers
    return Encoded(body, buffers)


def split_payloads(joined: Encoded) -> tuple[Any, list[Encoded]]:
    """Return the head and the items that `join_payloads` has combined. Raises only `WireError`."""
    body, buffers = joined
    items = []
    next_buffer = 0
    try:
        head, item_table = msgpack.unpackb(body)
        for item_body, buffer_count in item_table:
            if type(item_body) is not bytes or type(buffer_count) is not int or buffer_count < 0:
                raise WireError("malformed items")
            item_buffers = list(buffers[next_buffer : next_buffer + buffer_count])
            items.append(Encoded(item_body, item_buffers))
            next_buffer += buffer_count
    except (ValueError, TypeError) as error:
        raise WireError("malformed items", str(error)[:200]) from None
    if next_buffer != len(buffers):
        raise WireError("malformed items", f"{next_buffer} buffers announced, {len(buffers)} came")
    return head, items
