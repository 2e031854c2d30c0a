"""Tell the split of a file from its name, by the layouts of the Hugging Face hub.

The words and patterns are those of `datasets.data_files`. Unlike there, case does not count, a file
is never in two splits, and `training_data/test.jsonl` is no training data.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection, Sequence
from posixpath import basename, dirname, join
from typing import NamedTuple

_SPLIT_OF_WORD = {
    "train": "train",
    "training": "train",
    "validation": "validation",
    "valid": "validation",
    "dev": "validation",
    "val": "validation",
    "test": "test",
    "testing": "test",
    "eval": "test",
    "evaluation": "test",
}
_WORD_SEPARATOR_PATTERN = re.compile(r"[-._ 0-9]")
_SHARD_FILE_PATTERN = re.compile(r"(\w+(?:\.\w+)*)-\d{5}-of-\d{5}.*\..*")


class DatasetSplit(NamedTuple):
    """A split. Its `config` is the folder in which it lies beside the other splits."""

    name: str
    config: str


_SplitParser = Callable[[str], DatasetSplit | None]


def find_splits(names: Sequence[str], beside: Collection[str] = ()) -> dict[str, DatasetSplit]:
    """Find the splits of data files, leaving out the files whose names tell of none.

    All names are relative to one folder. `beside` are the folder's other files.
    """

    def read_dataset_dict(name: str) -> DatasetSplit | None:
        config, folder = posixpath.split(dirname(name))
        if folder and join(config, "dataset_dict.json") in beside:
            return DatasetSplit(folder, config)
        return None

    def count_splits(layout: _SplitParser) -> int:
        return len({split.name for split in map(layout, names) if split})

    layouts: list[_SplitParser] = [
        _parse_split_from_hub_shard_name,
        _parse_split_from_folder,
        _parse_split_from_file_name,
    ]
    # Prefer the layouts that find at least two splits. A word that all files share, as in
    # `training_data/`, says little about their splits.
    layouts.sort(key=lambda layout: count_splits(layout) < 2)
    layouts.insert(0, read_dataset_dict)
    if count_splits(_parse_split_from_any_shard_name) > 1:
        layouts.append(_parse_split_from_any_shard_name)

    splits = {}
    for name in names:
        candidates = (layout(name) for layout in layouts)
        split = next(filter(None, candidates), None)
        if split is not None:
            splits[name] = split
    return splits


def _parse_split_from_any_shard_name(name: str) -> DatasetSplit | None:
    """Read the split from a name such as `math-00000-of-00004.parquet`."""
    shard = _SHARD_FILE_PATTERN.fullmatch(basename(name))
    return DatasetSplit(shard[1], dirname(name)) if shard else None


def _parse_split_from_hub_shard_name(name: str) -> DatasetSplit | None:
    """Read the split from a shard's file name, but only where that surely names a split.

    `part-00000-of-00004.jsonl` names none.
    """
    split = _parse_split_from_any_shard_name(name)
    if split and (split.config == "data" or _find_split_keyword(split.name)):
        return split
    return None


def _parse_split_from_folder(name: str) -> DatasetSplit | None:
    """Read the split from the innermost folder that names one, as in `en/train/0.jsonl`."""
    folders = name.split("/")[:-1]
    for depth in reversed(range(len(folders))):
        split = _find_split_keyword(folders[depth])
        if split:
            return DatasetSplit(split, "/".join(folders[:depth]))
    return None


def _parse_split_from_file_name(name: str) -> DatasetSplit | None:
    """Read the split from a name such as `gsm8k_test.jsonl`."""
    split = _find_split_keyword(basename(name))
    return DatasetSplit(split, dirname(name)) if split else None


def _find_split_keyword(text: str) -> str | None:
    """Return the split that the last keyword in `text` names: "train" for `code_eval_train`."""
    for word in reversed(_WORD_SEPARATOR_PATTERN.split(text.lower())):
        if word in _SPLIT_OF_WORD:
            return _SPLIT_OF_WORD[word]
    return None
