"""What `register` says, which rank says it, and when it looks at the files again."""

import pytest

from runtime import DatasetRegistry, MisuseError, ShardedDataset
from runtime.coordinator import links


@pytest.fixture
def rows(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text("1\n2\n3\n")
    return path


def test_it_says_once_what_it_took(rows, capsys, caplog):
    for _ in range(2):
        DatasetRegistry().register("told", rows, "jsonl", shuffle=True, seed=3)
    assert capsys.readouterr().err == "runtime: dataset 'told': 3 samples in 1 file (rows.jsonl)\n"
    assert not caplog.text


def test_a_seed_without_shuffle_warns_also_if_the_dataset_is_known(rows, caplog):
    DatasetRegistry().register("told", rows, "jsonl")
    DatasetRegistry().register("told", rows, "jsonl", seed=0)
    assert "dataset 'told': seed=0 has no effect" in caplog.text


def test_of_ranks_that_share_no_ledger_only_the_first_reports(rows, capsys, caplog, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    DatasetRegistry().register("told", rows, "jsonl", seed=3)
    assert not capsys.readouterr().err + caplog.text


def test_a_ledger_that_knows_the_dataset_notices_swapped_files(tmp_path):
    def open_files(contents):
        for name, content in zip("abcd", contents, strict=True):
            (tmp_path / f"{name}.jsonl").write_text(content)
        DatasetRegistry().register("swapped", tmp_path, "jsonl")
        return ShardedDataset("swapped")

    state = open_files("1234").state_dict()
    open_files("1234").load_state_dict(state)
    with pytest.raises(MisuseError, match="in another order"):
        open_files("1324").load_state_dict(state)


def test_a_dict_of_splits_is_refused_as_the_path():
    with pytest.raises(MisuseError, match="register each split under an id of its own"):
        DatasetRegistry().register("splits", {"train": "a.jsonl"}, "jsonl")
