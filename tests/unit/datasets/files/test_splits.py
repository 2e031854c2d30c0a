"""The layouts of the hub, and names that only look like them."""

import pytest

from runtime.datasets.files.splits import find_splits

LAYOUTS = [
    {"train.csv": "train", "Test.csv": "test", "my_dev1.csv": "validation", "latest.csv": None},
    {"data/train_sft-00000-of-00001-ab.pq": "train_sft", "data/x-00000-of-00001.pq": "x"},
    {"all/dev-00000-of-00001.pq": "dev", "all/validation-00000-of-00001.pq": "validation"},
    {"default/cot-00000-of-00001.pq": "cot", "default/tir-00000-of-00001.pq": "tir"},
    {"part-00000-of-00002.jsonl": None, "part-00001-of-00002.jsonl": None},
    {"train/data-00000-of-00001.arrow": "train", "val/data-00000-of-00001.arrow": "validation"},
    {"train/test_cases.jsonl": "train", "train/a.jsonl": "train", "test/a.jsonl": "test"},
    {"train/a.jsonl": "train", "test.jsonl": "test"},
    {"training_data/train.jsonl": "train", "training_data/test.jsonl": "test"},
    {"code_eval_train.jsonl": "train", "code_eval_test.jsonl": "test"},
    {"en/c4-train.00000-of-01024.json.gz": "train", "gsm8k-test-00000-of-00002.arrow": "test"},
    {"pretraining.jsonl": None, "contest/devices.jsonl": None},
]


@pytest.mark.parametrize("expected", LAYOUTS)
def test_a_name_tells_the_split(expected):
    splits = find_splits(list(expected))
    assert {name: splits[name].name if name in splits else None for name in expected} == expected


def test_the_folders_of_a_dataset_dict_are_splits_whatever_they_are_called():
    names = ["sft/hard/data-00000-of-00001.arrow", "sft/eval/data-00000-of-00001.arrow"]
    splits = find_splits(names, beside={"sft/dataset_dict.json"})
    assert list(splits.values()) == [("hard", "sft"), ("eval", "sft")]
