"""Sum up the finished inputs in constant space, so that a resume notices if one was edited."""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import numpy as np

from runtime.base.imports import is_instance
from runtime.base.tensors.raw_bytes import view_tensor_bytes

_PRIME = 2**127 - 1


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
    return int.from_bytes(hashlib.sha256(b"%d %b" % (position, _encode(value))).digest()[:16])


def _encode(value: Any) -> bytes:
    # Prefer msgpack, since equal values may have different pickles. It sorts sets and dicts, but
    # only dicts whose keys are strings.
    for encoder in _ENCODERS:
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            return encoder.encode(value)
    return pickle.dumps(value, protocol=5)


def _simplify(value: Any) -> Any:
    """Return the content of a value that msgpack does not know."""
    if is_instance(value, "torch", "Tensor"):
        return list(value.shape), view_tensor_bytes(value.detach().cpu().contiguous())
    if hasattr(value, "__array_interface__"):  # PIL's images have this too.
        array = np.asarray(value)
        return array.shape, array.tolist() if array.dtype.hasobject else array.tobytes()
    has_attributes = bool(getattr(value, "__dict__", None))
    return vars(value) if has_attributes else pickle.dumps(value, protocol=5)


_ENCODERS = (
    msgspec.msgpack.Encoder(enc_hook=_simplify, order="deterministic"),
    msgspec.msgpack.Encoder(enc_hook=_simplify),
)
