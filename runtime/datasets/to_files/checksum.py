"""Notice on a resume whether the finished inputs are as they were, without running user code.

A list and registered files are summed up whole, in constant space. Any other dataset may be slow to
read, or may draw random numbers. It is recognised as a loader's position does, by `fingerprint.py`.
"""

from __future__ import annotations

import hashlib
import pickle
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from dataclasses import fields, is_dataclass
from itertools import batched
from typing import Any, NamedTuple

import msgspec
import numpy as np

from runtime.base.imports import is_instance
from runtime.base.tensors.raw_bytes import view_tensor_bytes
from runtime.datasets.file_source import FileSource
from runtime.datasets.fingerprint import compute_fingerprint
from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.source import SampleSource

_PRIME = 2**127 - 1
_INPUTS_PER_READ = 64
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


class InputCheck:
    """Describes the finished inputs for a record, and compares them with a record."""

    def __init__(self, source: SampleSource) -> None:
        # Read through a copy, since the check runs on another thread than the map's own reads.
        self._source = copy(source)
        self._is_summed = _is_plain_sequence(source.user_dataset) or isinstance(source, FileSource)

    def digest(self, position: int, value: Any) -> int:
        """Return what an input adds to the checksum."""
        return digest_input(position, value) if self._is_summed else 0

    def compute_fingerprint(self, ledger: PromptLedger) -> str:
        """Return a digest that vouches for the finished inputs, or "" if only their sum does."""
        source = self._source
        if isinstance(source, FileSource):
            facts = source.describe_versions()
        elif source.user_dataset is None:
            facts = str(source.describe())
        elif self._is_summed:
            facts = ""
        else:
            stored = _find_stored_rows(source.user_dataset)
            facts = compute_fingerprint(stored, ledger.position, ledger.owed)
        return facts and hashlib.sha256(facts.encode()).hexdigest()[:32]

    def find_change(
        self, ledger: PromptLedger, saved: InputChecksum, fingerprint: str | None
    ) -> str | None:
        """Say which finished inputs have changed. A record of format 1 has no `fingerprint`."""
        if ledger.position > len(self._source):
            return "several inputs were"
        if fingerprint and fingerprint == self.compute_fingerprint(ledger):
            return None
        if not self._is_summed and fingerprint is not None:
            return "some inputs were"
        # Format 1 has summed up every dataset. Compare that sum unless it needs the user's code.
        if not self._is_summed and not _is_array_or_table(self._source.user_dataset):
            return None
        checksum = InputChecksum()
        finished = (each for each in range(ledger.position) if each not in ledger.owed)
        for positions in batched(finished, _INPUTS_PER_READ):
            digests = map(digest_input, positions, self._source.read(0, positions))
            checksum = checksum.add(zip(positions, digests, strict=True))
        if checksum == saved:
            return None
        position = checksum.locate_edit(saved)
        return f"input {position} was" if position < ledger.position else "several inputs were"


def _is_plain_sequence(dataset: Any) -> bool:
    """Return whether a dataset is a list or a column in memory, whose items are cheap to read."""
    return (
        type(dataset) in (list, tuple, range, deque)
        or is_instance(dataset, "pyarrow", "Array")
        or is_instance(dataset, "pyarrow", "ChunkedArray")
        or is_instance(dataset, "pandas.api.extensions", "ExtensionArray")
    )


def _is_array_or_table(dataset: Any) -> bool:
    """Return whether a dataset is an array, or one of Hugging Face's without a transform."""
    while _is_hugging_face_column(dataset):
        dataset = dataset.source
    if is_instance(dataset, "datasets.arrow_dataset", "Dataset"):
        return bool(dataset.format["type"] != "custom")
    return type(dataset) in (np.ndarray, np.memmap) or is_instance(dataset, "torch", "Tensor")


def _find_stored_rows(dataset: Any) -> Any:
    """Return the table behind a column such as `dataset["prompt"]`, and any other dataset as is."""
    column_name = None
    while _is_hugging_face_column(dataset):
        column_name = dataset.column_name
        dataset = dataset.source
    # Take the whole table if there is a transform, which may make this column from any other.
    if column_name is None or dataset.format["type"] == "custom":
        return dataset
    return dataset.select_columns(column_name)


def _is_hugging_face_column(dataset: Any) -> bool:
    return is_instance(dataset, "datasets.arrow_dataset", "Column")


def digest_input(position: int, value: Any) -> int:
    """Return a digest that is the same in every process, and in every release."""
    return int.from_bytes(hashlib.sha256(b"%d %b" % (position, _encode(value))).digest()[:16])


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
