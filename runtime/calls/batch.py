"""Divide arguments among the members of a group: a slice of a batch each, or one item of each list.

A batch argument is split if it has items. That holds for lists, tuples and other sequences, for
tensors and arrays (as views along the first dimension), and for anything with a `size` and a
`slice(start, stop)`, such as a `BatchedDataDict`. Strings, bytes, dicts, named tuples, `Whole(x)`
and everything else go whole to every member. A future is refused, since its value is not known.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, NamedTuple

from runtime.base.pickles import pickle_by_public_name
from runtime.errors import MisuseError


@pickle_by_public_name
@dataclass(frozen=True, slots=True)
class Whole[T]:
    """An argument that `call_batch` does not split."""

    value: T


class BatchPiece(NamedTuple):
    """The arguments for one member, which hold the items `start` to `stop` of a batch."""

    start: int
    stop: int
    args: list[Any]
    kwargs: dict[str, Any]


def count_items(value: Any) -> int | None:
    """Return the number of items in a batch argument, or None if it cannot be split."""
    if isinstance(value, str | bytes | bytearray | memoryview | Whole):
        return None
    size = getattr(value, "size", None)
    if type(size) is int and callable(getattr(value, "slice", None)):
        return size
    shape = getattr(value, "shape", None)
    if isinstance(shape, tuple):  # `torch.Size` is a tuple, too.
        return shape[0] if shape else None
    if isinstance(value, Sequence) and not hasattr(value, "_fields"):
        return len(value)
    return None


def get_slice(value: Any, start: int, stop: int) -> Any:
    """Return the items `start` to `stop` of a batch argument that can be split."""
    slice_method = getattr(value, "slice", None)
    if slice_method is None:
        return value[start:stop]
    return slice_method(start, stop)


def get_item(value: Any, index: int) -> Any:
    """Return one item of a batch argument that can be split."""
    slice_method = getattr(value, "slice", None)
    if slice_method is None:
        return value[index]
    return slice_method(index, index + 1)


def find_common_size(args: Sequence[Any], kwargs: Mapping[str, Any]) -> int:
    """Return the number of items in the arguments that can be split.

    Raise `MisuseError` if there is no such argument, or if their lengths differ.
    """
    sizes = {}
    for label, value in _label_arguments(args, kwargs):
        size = count_items(value)
        if size is not None:
            sizes[label] = size
    if len(set(sizes.values())) != 1:
        listing = ", ".join(f"{label}: {size}" for label, size in sizes.items())
        raise MisuseError(
            f"a batch needs arguments of one common length; found: {listing or 'none can be cut'}"
        )
    return next(iter(sizes.values()))


def split_batch(
    size: int, member_count: int, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[BatchPiece]:
    """Split a batch of `size` items into pieces of ceil(size / member_count) items, in order.

    There may be fewer pieces than members. Raise `MisuseError` for an argument of another length,
    and for a future.
    """
    if type(size) is not int or size < 0:
        raise MisuseError(f"size={size!r}: must be an integer of at least 0")
    for label, value in _label_arguments(args, kwargs):
        if isinstance(value, Future):
            # Refuse a future instead of sending it whole. Each member would pair all of its items
            # with only a slice of the other arguments, so the wrong items would be matched.
            raise MisuseError(
                f"{label} is a future, which cannot be split: give its result(), or Whole(future) "
                "to send the whole value to every worker"
            )
        item_count = count_items(value)
        if item_count not in (None, size):
            raise MisuseError(
                f"{label} ({type(value).__name__}) has {item_count} items, "
                f"but the batch has {size}; "
                "to send it whole to every worker, pass Whole(x)"
            )

    piece_size = (size + member_count - 1) // member_count
    pieces = []
    for start in range(0, size, piece_size or 1):
        stop = min(start + piece_size, size)
        piece_args = [_slice_argument(value, start, stop) for value in args]
        piece_kwargs = {name: _slice_argument(value, start, stop) for name, value in kwargs.items()}
        pieces.append(BatchPiece(start, stop, piece_args, piece_kwargs))
    return pieces


def scatter_arguments(
    member_count: int, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[tuple[list[Any], dict[str, Any]]]:
    """Return the args and kwargs of each member, which gets one item of every argument.

    Raise `MisuseError` unless every argument is a list or tuple with one item for each member.
    """
    for label, value in _label_arguments(args, kwargs):
        if not isinstance(value, list | tuple):
            raise MisuseError(
                f"{label} is a {type(value).__name__}; with _scatter each argument is a list of "
                f"{member_count} items, one for each worker"
            )
        if len(value) != member_count:
            raise MisuseError(
                f"{label} has {len(value)} items; with _scatter it needs {member_count}, one for "
                "each worker"
            )

    arguments_by_member = []
    for index in range(member_count):
        member_args = [value[index] for value in args]
        member_kwargs = {name: value[index] for name, value in kwargs.items()}
        arguments_by_member.append((member_args, member_kwargs))
    return arguments_by_member


def _slice_argument(value: Any, start: int, stop: int) -> Any:
    """Return what the member with the items `start` to `stop` gets of one argument."""
    if isinstance(value, Whole):
        return value.value
    if count_items(value) is None:
        return value
    return get_slice(value, start, stop)


def _label_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each argument with the words by which an error message refers to it."""
    for index, value in enumerate(args):
        yield f"argument {index}", value
    for name, value in kwargs.items():
        yield f"argument {name!r}", value
