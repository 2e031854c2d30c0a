"""The default shuffle mixes all samples where that is cheap, and keeps a position's order."""

from dataclasses import replace
from itertools import chain, islice

import pytest

from runtime import DatasetRegistry, MisuseError, ShardedDataset
from runtime.coordinator import links
from runtime.data import blend, loader
from runtime.datasets.index import Index
from runtime.datasets.policies.mixing import can_mix_all

GIB = 1 << 30
ROWS = 4000


@pytest.fixture(autouse=True)
def _register_forty_shards(tmp_path, monkeypatch):
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f"{number}\n" for number in range(ROWS)))
    DatasetRegistry().register("rows", path, "jsonl", shard_size=100, shuffle=True, seed=3)


def test_the_default_order_is_that_of_a_map_style_dataset():
    files = loader("rows", 64, collate_fn=list)
    in_memory = loader(range(ROWS), 64, shuffle=True, seed=3, collate_fn=list)
    for _ in range(2):
        batches = list(files)
        assert batches == list(in_memory)
        assert sorted(chain(*batches)) == list(range(ROWS))
        assert all(len({row // 1000 for row in batch}) == 4 for batch in batches)


@pytest.mark.parametrize("mix", [16, 160])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda files: files,
        lambda files: blend([files.map(abs), range(50)], [3, 1]),
        lambda files: blend([blend([files], [1]), range(50)], [3, 1], allow_changes=True),
    ],
)
def test_a_position_keeps_its_mix_unless_another_is_given(wrap, mix):
    def make_loader(**options):
        return loader(wrap(ShardedDataset("rows", **options)), 8, collate_fn=list)

    saved = make_loader(mix=mix)
    batches = iter(saved)
    list(islice(batches, 3))
    state = saved.state_dict()
    resumed = make_loader()
    resumed.load_state_dict(state)
    assert resumed.state_dict() == state
    assert [list(resumed), list(resumed)] == [list(batches), list(saved)]
    with pytest.raises(MisuseError, match=f"mix {mix}"):
        make_loader(mix=5).load_state_dict(state)


@pytest.mark.parametrize(
    ("path", "gib", "facts", "expected"),
    [
        ("/a.jsonl", 8, {}, True),
        ("/a.jsonl", 9, {}, False),
        ("s3://b/a.jsonl", 8, {}, True),
        ("/a.jsonl", 8, {"hows": [{"copy_bytes": 40 * GIB}]}, True),
        ("/a.jsonl", 8, {"hows": [{"copy_bytes": 60 * GIB}]}, False),
        ("/a.jsonl", 8, {"firsts": []}, False),
        ("/a.jsonl", 1, {"total": 160_000}, False),
        ("/a.parquet", 2, {"blocks": [[[]] * 81]}, True),
        ("/a.parquet", 8, {"blocks": [[[]] * 81]}, False),
        ("s3://b/a.parquet", 2, {"blocks": [[[]] * 81]}, False),
        ("/a.parquet", 8, {"blocks": [[[]] * 9]}, True),
        ("s3://b/a.parquet", 8, {"blocks": [[[]] * 8001]}, True),
    ],
)
def test_all_is_mixed_where_the_cache_and_the_first_batch_allow_it(path, gib, facts, expected):
    format = path.rpartition(".")[2]
    index = Index(format, [path], [gib * GIB], "", {}, "", 10_000, 0, 8_000_000, [0, 8_000_000])
    for cache_limit_gib in (None, 50, 500):
        assert can_mix_all(replace(index, **facts), cache_limit_gib) == expected


@pytest.mark.parametrize(("world_size", "mix"), [(1, 16), (2, "all")])
def test_ranks_without_a_master_agree_whatever_their_caches(tmp_path, monkeypatch, world_size, mix):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_LIMIT_GIB", "1")
    monkeypatch.setattr(Index, "copy_bytes", 2 * GIB)
    links.get_link(None).world_size = world_size
    path = tmp_path / "rows.jsonl"
    DatasetRegistry().register("large", path, "jsonl", shard_size=100, shuffle=True)
    assert ShardedDataset("large").state_dict()["mix"] == mix
