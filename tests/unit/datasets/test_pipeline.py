"""Datasets that version 0.1 has pickled. That version also gave the orders in this file."""

import json
import pickle
from pathlib import Path

# It holds three datasets of 20 shuffled rows. "ordered" is rank 1 of 2 and has taken three rows,
# "mapped" is derived from it, and "dynamic" is in epoch 3. FOLDER stands for the file's folder.
RELEASED_PICKLE = Path(__file__).parent / "released" / "datasets.pickle"


def load_datasets(folder):
    return pickle.loads(RELEASED_PICKLE.read_bytes().replace(b"FOLDER", bytes(folder)))


def test_a_released_dataset_goes_on_where_it_was(tmp_path):
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"x": {x}}}\n' for x in range(20)))
    datasets = load_datasets(tmp_path)

    assert [row["x"] for row in datasets["ordered"]] == [18, 11, 8, 4, 7, 15, 13]
    # Both have one position, so this is the next epoch.
    next_epoch = [json.loads(text)["x"] for text in datasets["mapped"]]
    assert next_epoch == [15, 14, 11, 8, 19, 0, 2, 18, 4, 6]


def test_a_dataset_of_version_0_7_goes_on_where_it_was(tmp_path):
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"x": {x}}}\n' for x in range(20)))
    # It is not shuffled, and has given three rows.
    stored = RELEASED_PICKLE.with_name("dataset-0.7.pickle").read_bytes()
    dataset = pickle.loads(stored.replace(b"FOLDER", bytes(tmp_path)))

    assert [row["x"] for row in dataset] == list(range(3, 20))


def test_released_datasets_load_and_are_pickled_again_without_their_files(tmp_path):
    datasets = pickle.loads(pickle.dumps(load_datasets(tmp_path)))

    assert datasets["ordered"].state_dict()["own"] == [1, 2, 4, 1, True]
    assert datasets["dynamic"]._progress.cursor.epoch == 3
