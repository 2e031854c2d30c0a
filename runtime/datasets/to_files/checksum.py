"""Sum up the finished inputs in constant space, so that a resume notices if one was edited."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, NamedTuple

import msgspec
import numpy as np

from runtime.base.imports import is_instance
from runtime.base.tensors.raw_bytes import view_tensor_bytes

_PRIME = 2**127 - 1
_ENCODING_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)


class InputChecksum(NamedTuple):
    """Two sums over the inputs' digests. They do not depend on the order in which inputs finish."""

    plain: int = 0
    weighted: int = 0
    """Here each digest is multiplied by its input's position."""

    def add(self, digests: Iterable[tuple[int, int]]) -> InputChecksum:
        """Return the checksum with further inputs, each given by its position and its digest."""
        plain, weighted = self
        for position, digest in digests:
            plain += digest
            weighted += position * digest
        return InputChecksum(plain % _PRIME, weighted % _PRIME)

    def locate_edit(self, other: InputChecksum) -> int:
        """Return the position of the one input that differs, or a huge number if several do."""
        # An edit changes the weighted sum by its position times the change of the plain sum.
        inverse = pow(self.plain - other.plain, _PRIME - 2, _PRIME)
        return (self.weighted - other.weighted) * inverse % _PRIME


def digest_input(position: int, value: Any) -> int:
    """Return a digest that is the same in every process, and in every release."""
    try:
        content = _encode(value)
    except OSError:
        raise  # Fail a damaged image now. PIL would hand out its broken pixels at a second try.
    except Exception:  # noqa: BLE001 - a dataset may store what cannot be pickled, such as a file
        return 0
    return int.from_bytes(hashlib.sha256(b"%d %b" % (position, content)).digest()[:16])


def _encode(value: Any) -> bytes:
    # Prefer msgpack, since equal values may have different pickles. It sorts sets and dicts, but
    # only sets of one type, and dicts whose keys are strings.
    try:
        return _SORTING_ENCODER.encode(value)
    except _ENCODING_ERRORS:
        with suppress(*_ENCODING_ERRORS):
            return _PLAIN_ENCODER.encode(_sort_sets(value))
    return pickle.dumps(value, protocol=5)


def _sort_sets(value: Any) -> Any:
    """Replace the sets in a value by sorted lists, since their order depends on the hash seed."""
    if isinstance(value, set | frozenset):
        return sorted(map(_sort_sets, value), key=_encode)
    if isinstance(value, list | tuple):
        return list(map(_sort_sets, value))
    if isinstance(value, dict):
        return {key: _sort_sets(item) for key, item in value.items()}
    if is_dataclass(value):
        return {field.name: _sort_sets(getattr(value, field.name)) for field in fields(value)}
    return value


def _simplify(value: Any) -> Any:
    """Return the content of a value that msgpack does not know."""
    if is_instance(value, "torch", "Tensor"):
        return list(value.shape), view_tensor_bytes(value.detach().cpu().contiguous())
    if hasattr(value, "__array_interface__"):  # PIL's images have this too.
        array = np.asarray(value)
        return array.shape, array.tolist() if array.dtype.hasobject else array.tobytes()
    has_attributes = bool(getattr(value, "__dict__", None))
    return vars(value) if has_attributes else pickle.dumps(value, protocol=5)


_SORTING_ENCODER = msgspec.msgpack.Encoder(enc_hook=_simplify, order="deterministic")
_PLAIN_ENCODER = msgspec.msgpack.Encoder(enc_hook=lambda value: _sort_sets(_simplify(value)))
