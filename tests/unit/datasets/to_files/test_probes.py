"""Resume a map over a dataset class of the user's, also from the folders of earlier releases."""

import json
import os
import random
from itertools import pairwise
from pathlib import Path

import pytest
from torch.utils.data import ConcatDataset, Subset

from runtime import MisuseError
from runtime.datasets.map_source import MapSource
from runtime.datasets.to_files.output import OutputFolder
from runtime.storage.folder import FolderStore
from tests.unit.datasets.to_files.finishing import finish_all

RELEASED_FOLDERS = json.loads(Path(__file__).with_name("released_folders.json").read_text())
"""The files that each release has written for the prompts "abc", as a list or twice in a class."""


class Computed:
    def __init__(self, length, compute):
        self.length = length
        self.compute = compute

    def __len__(self):
        return self.length

    def __getitem__(self, number):
        return self.compute(number)


def repeat(prompts, count, template="{}"):
    return Computed(len(prompts) * count, lambda number: template.format(prompts[number // count]))


@pytest.mark.parametrize("changed", [repeat("abc", 4), repeat("xyz", 2), repeat("abc", 2, "{}?")])
def test_other_items_are_refused_and_appended_ones_are_not(tmp_path, changed):
    finish_all(tmp_path, repeat("abc", 2))
    with pytest.raises(MisuseError, match=r"input \d was edited"):
        finish_all(tmp_path, changed)
    finish_all(tmp_path, repeat("abcd", 2))


def test_a_resume_reads_500_evenly_spread_inputs(tmp_path):
    for length in (300, 700, 20_000):
        finish_all(tmp_path, Computed(length, str))
    reads = []
    finish_all(tmp_path, Computed(20_000, lambda number: reads.append(number) or str(number)))
    assert len(reads) == 500
    assert max(later - earlier for earlier, later in pairwise([0, *reads, 20_000])) < 80
    assert {number % 4 for number in reads} == {0, 1, 2, 3}


@pytest.mark.parametrize(("length", "share"), [(1, 0.5), (3, 0.5), (100, 0.05), (500, 0.01)])
def test_items_that_are_only_sometimes_augmented_resume(tmp_path, length, share):
    rng = random.Random(0)
    dataset = Computed(length, lambda number: (number, rng.random() < share))
    for attempt in range(20):
        for _ in range(2):
            finish_all(tmp_path / str(attempt), dataset)


def test_random_items_do_not_hide_a_change_of_the_others(tmp_path):
    noise = Computed(5, lambda _: os.urandom(8))
    finish_all(tmp_path, ConcatDataset([noise, repeat("abc", 1)]))
    with pytest.raises(MisuseError, match="input 6 was edited"):
        finish_all(tmp_path, ConcatDataset([noise, repeat("aXc", 1)]))


def test_a_random_field_does_not_hide_a_change_of_another(tmp_path):
    def make_chats(prompts):
        def make_chat(number):
            messages = [{"content": os.urandom(8).hex()}, {"content": prompts[number]}]
            return {"id": os.urandom(8), "messages": messages}

        return Computed(len(prompts), make_chat)

    finish_all(tmp_path, make_chats("abc"))
    finish_all(tmp_path, make_chats("abcd"))
    with pytest.raises(MisuseError, match=r"input 1\['messages'\]\[1\]\['content'\] was edited"):
        finish_all(tmp_path, make_chats("aXcd"))


def test_a_finished_input_need_not_be_readable(tmp_path):
    finish_all(tmp_path, Computed(2, {0: "a", 1: "b"}.__getitem__))
    finish_all(tmp_path, Computed(3, {1: "b", 2: "c"}.__getitem__))


class DamagedImage:
    @property
    def __array_interface__(self):
        raise OSError("broken data stream")


def test_a_digest_does_not_swallow_the_error_of_a_lazy_read(tmp_path):
    with pytest.raises(OSError, match="broken data stream"):
        finish_all(tmp_path, Computed(1, lambda _: DamagedImage()))


def test_the_same_items_may_come_in_another_container(tmp_path):
    containers = [list, lambda texts: repeat(texts, 1), lambda texts: Subset(texts, range(3))]
    for number, (first, second) in enumerate(pairwise([*containers, containers[1], list])):
        folder = tmp_path / str(number)
        finish_all(folder, first("abc"))
        with pytest.raises(MisuseError, match="edited"):
            finish_all(folder, second("aXc"))
        finish_all(folder, second("abc"))


@pytest.mark.parametrize("name", RELEASED_FOLDERS)
def test_a_folder_of_a_release_resumes_and_is_then_compared(tmp_path, name):
    (tmp_path / ".progress").mkdir()
    for path, text in RELEASED_FOLDERS[name].items():
        (tmp_path / path).write_text(text)
    make_dataset = list if name.endswith("list") else lambda prompts: repeat(prompts, 2)
    OutputFolder(FolderStore(tmp_path), MapSource(make_dataset("abc"), None)).check_inputs()
    assert not (tmp_path / "_exact-floats.jsonl").exists()
    with pytest.raises(MisuseError, match="edited"):
        finish_all(tmp_path, make_dataset("aXcd"))
    finish_all(tmp_path, make_dataset("abcd"))


@pytest.mark.parametrize("name", [name for name in RELEASED_FOLDERS if name.endswith("list")])
def test_a_folder_of_a_release_opens_where_deleting_is_forbidden(tmp_path, name):
    class StoreWithoutDeleting(FolderStore):
        def remove(self, name):
            raise PermissionError

    (tmp_path / ".progress").mkdir()
    for path, text in RELEASED_FOLDERS[name].items():
        (tmp_path / path).write_text(text)
    output = OutputFolder(StoreWithoutDeleting(tmp_path), MapSource(list("abc"), None))
    assert output.ledger.position == 3
