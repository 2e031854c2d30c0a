"""Which files a dataset gets, and what is said of the others."""

import json
from pathlib import Path

import pytest

from runtime import DatasetError, MisuseError
from runtime.datasets.files.finding import find_files


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(names):
    for name in names.split():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("1\n")


def find(paths, format="jsonl", split=None, **options):
    """Return the names of the files that are taken, as one text."""
    found = find_files(paths.split(), format, split, **options)
    names = [str(Path(file).relative_to(Path.cwd())) for file in found.files]
    return " ".join(names)


@pytest.mark.parametrize("paths", [".", "*/*.jsonl", "test train", "{test,train}/*.jsonl"])
def test_mixed_splits_of_folders_and_patterns_are_refused(paths):
    write("train/0.jsonl test/0.jsonl")
    names = "test/0.jsonl train/0.jsonl"
    with pytest.raises(DatasetError, match=r"several splits.*split='train'"):
        find(paths)
    assert find(paths, split="train") == "train/0.jsonl"
    for both in ("all", "train+test", ["train", "test"]):
        assert find(paths, split=both) == names


def test_files_of_no_split():
    write("a/data.jsonl b/data.jsonl b/train.jsonl c/data.jsonl c/test.jsonl")
    assert find("a", split="train") == "a/data.jsonl"
    assert find("b") == "b/data.jsonl b/train.jsonl"
    with pytest.raises(
        DatasetError, match=r"no split \(data.jsonl\), test \(test.jsonl\)\. Give a"
    ):
        find("c")
    assert find("b", split="train") == "b/train.jsonl"


def test_folders_above_the_path_are_no_splits():
    write("dev/a/0.jsonl dev/b/0.jsonl")
    assert find("dev/a dev/b", split="train") == "dev/a/0.jsonl dev/b/0.jsonl"


def test_a_split_that_is_not_there_is_refused():
    write("a/train.jsonl a/dev.jsonl b/data.jsonl")
    with pytest.raises(DatasetError, match=r"no split 'dev'.*there are train, validation"):
        find("a", split="dev")
    with pytest.raises(DatasetError, match="no file name indicates a split"):
        find("b", split="test")
    with pytest.raises(MisuseError, match="For a part of a split"):
        find("a", split="train[:10%]")


def test_several_configs_are_refused_unless_they_are_named():
    write("main/train-00000-of-00001.jsonl socratic/train-00000-of-00001.jsonl")
    with pytest.raises(DatasetError, match="several configs: main, socratic"):
        find(".", split="train")
    names = "main/train-00000-of-00001.jsonl socratic/train-00000-of-00001.jsonl"
    assert find("main socratic", split="train") == names


def test_a_saved_dataset_gives_the_files_that_its_state_lists():
    write("dataset_dict.json")
    for split in ("easy", "hard"):
        write(f"{split}/dataset_info.json {split}/cache-0123456789abcdef.arrow")
        write(f"{split}/data-00000-of-00001.arrow {split}/data-00000-of-00002.arrow")
        state = {"_data_files": [{"filename": "data-00000-of-00001.arrow"}]}
        Path(split, "state.json").write_text(json.dumps(state))
    assert find(".", "arrow", "hard") == "hard/data-00000-of-00001.arrow"
    with pytest.raises(DatasetError, match="is the format 'arrow'"):
        find(".", "jsonl")
    Path("hard/data-00000-of-00001.arrow").unlink()
    with pytest.raises(DatasetError, match="lists files that are missing: data-00000-of-00001"):
        find("hard", "arrow")


@pytest.mark.parametrize("other", ["b.json", "b.jsonl.zstd"])
def test_data_with_another_ending_is_not_left_out(other):
    write(f"a.jsonl {other}")
    with pytest.raises(DatasetError, match=f"may be data too: {other}"):
        find(".")
    assert find("*.jsonl") == "a.jsonl"


def test_files_that_are_named_one_by_one_are_taken_quietly():
    names = "state.json train.jsonl validation.jsonl"
    write(names)
    assert find(names) == names


def test_json_files_count_where_there_is_no_jsonl():
    write("a.json b.json.gz dataset_infos.json")
    assert find(".") == "a.json b.json.gz"
    with pytest.raises(DatasetError, match=r"or metadata: dataset_infos\.json"):
        find("*.json")


@pytest.mark.parametrize(
    ("other", "words"),
    [("README.txt", "or metadata: README.txt"), ("b.txt.gz", "twice.*b.txt, b.txt.gz")],
)
def test_doubtful_files_are_refused_unless_they_are_named(other, words):
    write(f"b.txt {other}")
    with pytest.raises(DatasetError, match=words):
        find(".", "text")
    assert find(f"b.txt {other}", "text") == f"b.txt {other}"


def test_a_link_to_data_and_a_repeated_path_are_refused_and_paths_may_overlap():
    write("v2/a.txt")
    Path("latest").symlink_to("v2")
    with pytest.raises(DatasetError, match=r"latest/a\.txt, v2/a\.txt"):
        find(".", "text")
    assert find("v2 v2/a.txt", "text") == "v2/a.txt"
    with pytest.raises(DatasetError, match="v2 would count only once"):
        find("v2 v2", "text")


def test_every_member_of_a_brace_pattern_must_be_there():
    write("p-08.jsonl p-09.jsonl p-11.jsonl {a,b}.jsonl")
    assert find("p-{11,{08..09}}.jsonl") == "p-11.jsonl p-08.jsonl p-09.jsonl"
    assert find("{a,b}.jsonl") == "{a,b}.jsonl"
    for needed in (True, False):
        with pytest.raises(DatasetError, match=r"lacks 1 of its 4 members: p-10\.jsonl"):
            find("p-{08..11}.jsonl", needed=needed)


def test_a_missing_path_among_others_is_refused_also_where_no_file_is_needed():
    write("a.jsonl")
    with pytest.raises(DatasetError, match=r"b\.jsonl: there is no jsonl file"):
        find("a.jsonl b.jsonl", needed=False)
    assert find("b.jsonl", needed=False) == ""


def test_the_summary_names_what_was_left_out_and_why():
    write("train.jsonl test.jsonl README.md _temporary/0.jsonl")
    Path("_SUCCESS").touch()
    assert find_files(["."], "jsonl", "train").summarize(1200) == (
        "1,200 samples in 1 file (train.jsonl); left out 1 file with another ending (README.md); "
        "left out 1 file with a hidden name (0.jsonl); "
        "left out 1 file of another split (test.jsonl)"
    )


def test_a_name_on_the_hub_is_told_from_a_missing_file():
    with pytest.raises(DatasetError, match=r"no such folder\. If that is a name on Hugging Face's"):
        find("tatsu-lab/alpaca", "parquet")
    with pytest.raises(DatasetError, match=r"there is no parquet file$"):
        find("data/train.parquet", "parquet")
