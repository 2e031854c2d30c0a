"""Read what a list, an array or a library's dataset stores of its samples.

A transform may be slow, or may draw random numbers. The stored data is the same at each launch.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.base.imports import get_imported, is_instance

StoredReader = Callable[[Sequence[int]], list[Any]]
"""Returns what is stored of the samples with these numbers."""

_ARRAY_CLASSES = (
    ("numpy", "ndarray"),
    ("torch", "Tensor"),
    ("pyarrow", "Array"),
    ("pyarrow", "ChunkedArray"),
    ("pandas.api.extensions", "ExtensionArray"),
)


def open_stored(dataset: Any) -> StoredReader | None:
    """Return the reader of a dataset's stored samples, or None for a class of the user's.

    If torch's datasets wrap such a class, a sample's number in that class stands for the sample.
    """
    if _is_sequence(dataset) or _has_torch_class(dataset, "TensorDataset"):
        return lambda numbers: [dataset[number] for number in numbers]
    if _is_hugging_face(dataset):
        # The Arrow format leaves out transforms, and decodes no images.
        return partial(_read_rows, _find_table(dataset).with_format("arrow"))
    if _has_torch_class(dataset, "Subset"):
        read = open_stored(dataset.dataset) or list
        return lambda numbers: read([int(dataset.indices[number]) for number in numbers])
    if _has_torch_class(dataset, "ConcatDataset"):
        parts = [open_stored(part) or list for part in dataset.datasets]
        return partial(_read_parts, parts, [0, *dataset.cumulative_sizes])
    return None


def has_user_class(dataset: Any) -> bool:
    """Return whether a dataset's class is the user's, or wraps a class of the user's."""
    if _has_torch_class(dataset, "Subset"):
        return has_user_class(dataset.dataset)
    if _has_torch_class(dataset, "ConcatDataset"):
        return any(map(has_user_class, dataset.datasets))
    return open_stored(dataset) is None


def runs_user_code(dataset: Any) -> bool:
    """Return whether `dataset[number]` may call a transform or a `__getitem__` of the user's."""
    if _is_hugging_face(dataset):
        return bool(_find_table(dataset).format["type"] == "custom")
    return not _is_sequence(dataset)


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


def _has_torch_class(dataset: Any, name: str) -> bool:
    """Return whether a dataset has this class of torch's, and not a subclass of the user's."""
    return type(dataset) is getattr(get_imported("torch.utils.data"), name, None)


def _is_sequence(dataset: Any) -> bool:
    is_array = any(is_instance(dataset, module, name) for module, name in _ARRAY_CLASSES)
    return is_array or type(dataset) in (list, tuple, range, deque)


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


def _read_parts(parts: list[StoredReader], starts: list[int], numbers: Sequence[int]) -> list[Any]:
    samples = []
    for number in numbers:
        part = bisect_right(starts, number) - 1
        samples += parts[part]([number - starts[part]])
    return samples
