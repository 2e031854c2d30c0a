"""Read what a map-style dataset stores of its samples, without the user's `__getitem__`.

That method may be slow, or may draw random numbers. The stored data is the same at each launch.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.base.imports import is_instance
from runtime.datasets.to_files.stored_rows import StoredRows

StoredReader = Callable[[Sequence[int]], list[Any]]
"""Returns what is stored of the samples with these numbers."""

_MAX_DEPTH = 3
"""How far the search follows attributes, which may form a cycle."""
_ARRAY_CLASSES = (
    ("numpy", "ndarray"),
    ("torch", "Tensor"),
    ("pyarrow", "Array"),
    ("pyarrow", "ChunkedArray"),
    ("pandas.api.extensions", "ExtensionArray"),
)


class StoredSearch:
    """Finds the stored samples of a dataset.

    In a class of the user's, the search takes each attribute that has one item for each sample.
    With `earlier_attributes`, it takes the `attributes` of an earlier search instead.
    """

    def __init__(self, earlier_attributes: Sequence[str] | None = None) -> None:
        self._earlier_attributes = earlier_attributes
        self.attributes: list[str] = []
        """The dotted names of the attributes that were taken."""

    def open(self, dataset: Any, name: str = "", depth: int = 0) -> StoredReader | None:
        """Return the reader of a dataset's stored samples, or None if no such data is found."""
        if isinstance(dataset, list) and depth:
            return StoredRows(dataset).read
        if isinstance(dataset, list):
            # Copy the list, since a `__getitem__` may fill it as a cache.
            return partial(_read_items, list.copy(dataset))
        if _is_sequence(dataset):
            return partial(_read_items, dataset)
        if _is_hugging_face(dataset):
            # The Arrow format leaves out transforms, and decodes no images.
            return partial(_read_rows, _find_table(dataset).with_format("arrow"))
        if is_instance(dataset, "pandas", "DataFrame") or is_instance(dataset, "pandas", "Series"):
            return lambda numbers: dataset.take(list(numbers)).to_numpy(object).tolist()
        if is_instance(dataset, "torch.utils.data", "TensorDataset"):
            return partial(_read_columns, [partial(_read_items, each) for each in dataset.tensors])
        if is_instance(dataset, "torch.utils.data", "Subset"):
            read = self.open(dataset.dataset, name, depth) or list
            return lambda numbers: read([int(dataset.indices[number]) for number in numbers])
        if is_instance(dataset, "torch.utils.data", "ConcatDataset"):
            parts = [
                self.open(part, f"{name}.{index}", depth) or list
                for index, part in enumerate(dataset.datasets)
            ]
            return partial(_read_parts, parts, [0, *dataset.cumulative_sizes])

        state = getattr(dataset, "__dict__", None)
        if declares_state(dataset) and not depth:
            with suppress(Exception):  # The class may refuse to be pickled.
                state = dataset.__getstate__()
        columns = self._open_columns(state, len(dataset), name, depth + 1)
        if len(columns) > 1:
            return partial(_read_columns, columns)
        return columns[0] if columns else None

    def _open_columns(self, state: Any, length: int, owner: str, depth: int) -> list[StoredReader]:
        """Return a reader for each attribute in `state` that the search takes."""
        if not isinstance(state, Mapping) or depth > _MAX_DEPTH:
            return []
        columns = []
        for key in sorted(state, key=str):
            value = state[key]
            name = f"{owner}.{key}"
            if isinstance(value, Mapping):
                columns += self._open_columns(value, length, name, depth + 1)
            elif self._is_column(name, value, length) and (column := self.open(value, name, depth)):
                columns.append(column)
                self.attributes.append(name)
        return columns

    def _is_column(self, name: str, value: Any, length: int) -> bool:
        item_count = _count_items(value)
        if self._earlier_attributes is None:
            return item_count == length
        return item_count is not None and name in self._earlier_attributes


def declares_state(dataset: Any) -> bool:
    """Return whether a dataset's class chooses the attributes that count, as it does for pickle."""
    return any("__getstate__" in vars(base) for base in type(dataset).__mro__[:-1])


def runs_user_code(dataset: Any) -> bool:
    """Return whether `dataset[number]` may call a transform or a `__getitem__` of the user's."""
    if _is_hugging_face(dataset):
        return bool(_find_table(dataset).format["type"] == "custom")
    return not (type(dataset) is list or _is_sequence(dataset))


def describe_table_files(dataset: Any) -> str:
    """Return a text that changes with the rows of a dataset of Hugging Face's on disk, or ""."""
    if not _is_hugging_face(dataset):
        return ""
    table = _find_table(dataset)
    # Do not trust the library's fingerprint alone. It stays the same if `map` is run again with a
    # function that returns other rows.
    with suppress(OSError, AttributeError):
        if stats := [os.stat(file["filename"]) for file in table.cache_files]:
            stamps = [(stat.st_size, stat.st_mtime_ns) for stat in stats]
            return str((table._fingerprint, len(table), stamps))
    return ""


def _count_items(value: Any) -> int | None:
    """Return the length of a value that can be indexed, and None for any other value."""
    with suppress(Exception):  # An array without dimensions raises, and so does a closed file.
        if hasattr(type(value), "__getitem__"):
            return len(value)
    return None


def _is_sequence(dataset: Any) -> bool:
    is_array = any(is_instance(dataset, module, name) for module, name in _ARRAY_CLASSES)
    return is_array or type(dataset) in (tuple, range, deque)


def _is_hugging_face(dataset: Any) -> bool:
    names = ("Dataset", "Column")
    return any(is_instance(dataset, "datasets.arrow_dataset", name) for name in names)


def _find_table(dataset: Any) -> Any:
    """Return the dataset behind a column such as `dataset["prompt"]`, and a dataset as it is."""
    column_name = None
    while is_instance(dataset, "datasets.arrow_dataset", "Column"):
        column_name = dataset.column_name
        dataset = dataset.source
    # Take all columns if there is a transform, which may make this column from any other.
    if column_name is None or dataset.format["type"] == "custom":
        return dataset
    return dataset.select_columns(column_name)


def _read_rows(table: Any, numbers: Sequence[int]) -> Any:
    # Ask for a range where that is possible, since the library gathers a list row by row.
    span = range(numbers[0], numbers[0] + len(numbers))
    rows = table[span if list(span) == list(numbers) else list(numbers)]
    return _shorten_media_paths(rows.to_pylist())


def _shorten_media_paths(value: Any) -> Any:
    """Keep only the file name of each image or sound, since its folder differs between hosts."""
    if isinstance(value, dict):
        if value.keys() == {"bytes", "path"}:
            return value["bytes"] or os.path.basename(str(value["path"]))
        return {key: _shorten_media_paths(item) for key, item in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], dict | list | None):
        return list(map(_shorten_media_paths, value))
    return value


def _read_items(sequence: Any, numbers: Sequence[int]) -> list[Any]:
    return [sequence[number] for number in numbers]


def _read_columns(columns: list[StoredReader], numbers: Sequence[int]) -> list[Any]:
    return list(zip(*(read(numbers) for read in columns), strict=True))


def _read_parts(parts: list[StoredReader], starts: list[int], numbers: Sequence[int]) -> list[Any]:
    samples = []
    for number in numbers:
        part = bisect_right(starts, number) - 1
        samples += parts[part]([number - starts[part]])
    return samples
