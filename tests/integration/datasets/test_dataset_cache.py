"""The cache of datasets with real processes, a real limit on writes, and S3."""

import gzip
import json
import shutil
from collections import Counter

import pytest
from torch.utils.data import DataLoader

from runtime import DatasetError, DatasetRegistry, ShardedDataset, ShardIterator
from runtime.datasets.cache import folders, parts
from runtime.storage.s3 import _RawObject

ROWS = [{"id": number, "text": "x" * 200} for number in range(1000)]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS).encode()


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    return tmp_path / "cache"


def test_after_a_kill_in_mid_build_eight_processes_convert_each_file_once(tmp_path, write, shell):
    for number in range(6):
        (tmp_path / f"{number}.jsonl.gz").write_bytes(gzip.compress(LINES))
    write(
        "read.py",
        """
        import multiprocessing, os, signal, sys
        import runtime
        from runtime.datasets.cache.entries import EntryWriter

        finish = EntryWriter.finish

        def tell_and_finish(writer):
            if sys.argv[1] == "die":
                os.kill(os.getpid(), signal.SIGKILL)
            if writer.notes.keys() == {"how", "blocks", "ends"}:
                os.write(1, b"converted\\n")
            finish(writer)

        def read(rank):
            registry = runtime.DatasetRegistry()
            registry.register("d", "*.jsonl.gz", "jsonl", total_samples=6000)
            shards = runtime.ShardIterator("d", batch_size=800, rank=rank, world_size=8)
            return [row["id"] for shard in shards for row in shards.read(shard)]

        EntryWriter.finish = tell_and_finish
        if sys.argv[1] == "die":
            read(0)
        with multiprocessing.get_context("fork").Pool(8) as pool:
            shares = pool.map(read, range(8), chunksize=1)
        assert sorted(sum(shares, [])) == sorted(list(range(1000)) * 6)
        """,
    )
    shell("python read.py die; exit", code=137)
    assert Counter(path.suffix for path in tmp_path.glob("cache/*.*")) == {".part": 1, ".lock": 1}

    assert shell("python read.py live").count("converted") == 6
    assert Counter(path.suffix for path in tmp_path.glob("cache/**/*.*")) == {
        ".entry": 6,
        ".scan": 1,
    }


def test_a_write_that_fails_in_mid_build_and_few_descriptors_stop_nothing(tmp_path, write, shell):
    (tmp_path / "0.jsonl.gz").write_bytes(gzip.compress(LINES))
    for number in range(1, 301):
        (tmp_path / f"{number}.jsonl").write_text('{"id": 0}')
    write(
        "read.py",
        """
        import runtime

        runtime.DatasetRegistry().register("d", "*.jsonl*", "jsonl")
        shards = runtime.ShardIterator("d", batch_size=2000)
        print(sum(len(shards.read(shard)) for shard in shards), "samples")
        """,
    )
    output = shell("ulimit -f 100 -n 48; python -B read.py")
    assert "File too large" in output
    assert "1300 samples" in output
    assert {path.suffix for path in tmp_path.glob("cache/**/*.*")} == {".entry", ".scan"}


def test_a_stage_that_only_forked_workers_read_leaves_its_room_to_the_next(
    tmp_path, cache, monkeypatch
):
    monkeypatch.setattr(folders.Cache, "can_hold", lambda _, size: size <= 3 * len(LINES))
    for name in ("easy1", "easy2", "hard1", "hard2"):
        (tmp_path / f"{name}.jsonl.gz").write_bytes(gzip.compress(LINES))
    registry = DatasetRegistry()
    registry.register("easy", tmp_path / "easy*", "jsonl")
    registry.register("hard", tmp_path / "hard*", "jsonl")

    workers = {"num_workers": 1, "multiprocessing_context": "fork"}
    assert len(list(DataLoader(ShardedDataset("easy"), batch_size=1000, **workers))) == 2
    for entry in cache.glob("*.entry"):
        entry.unlink()
    registry.register("hard", tmp_path / "hard*", "jsonl")
    assert len(list(cache.glob("*.entry"))) == 2


@pytest.fixture
def downloads(s3, monkeypatch):
    """Provide the list of the sizes of all downloads, with small blocks."""
    monkeypatch.setattr(parts, "BLOCK_BYTES", 50_000)
    sizes = []
    read_into = _RawObject.readinto

    def read_and_count(*arguments):
        count = read_into(*arguments)
        sizes.append(count)
        return count

    monkeypatch.setattr(_RawObject, "readinto", read_and_count)
    return sizes


def sort_by_id(rows):
    return sorted(rows, key=lambda row: row["id"])


def test_s3_is_read_in_blocks_once_and_refused_after_an_edit(s3, downloads, cache):
    s3.client.put_object(Bucket=s3.bucket, Key="d.jsonl", Body=LINES)
    DatasetRegistry().register("d", f"{s3.url}/d.jsonl", "jsonl", shard_size=100, shuffle=True)

    shutil.rmtree(cache)  # as on another host
    downloads.clear()
    dataset = ShardedDataset("d", mix=2)
    assert sort_by_id(dataset) == sort_by_id(dataset) == ROWS
    assert len(downloads) == 5
    assert sum(downloads) <= len(LINES)

    s3.client.put_object(Bucket=s3.bucket, Key="d.jsonl", Body=LINES.replace(b'"xx', b'"yx'))
    with pytest.raises(DatasetError, match="has changed since it was registered"):
        list(dataset)


def test_s3_is_read_without_a_cache(s3, downloads, cache):
    cache.touch()
    cache.with_name("temporary").touch()
    s3.client.put_object(Bucket=s3.bucket, Key="d/a.jsonl", Body=LINES)
    s3.client.put_object(Bucket=s3.bucket, Key="d/b.jsonl.gz", Body=gzip.compress(LINES))
    DatasetRegistry().register("d", f"{s3.url}/d", "jsonl", shard_size=500)

    downloads.clear()
    shards = ShardIterator("d", batch_size=10)
    assert [row for shard in shards for row in shards.read(shard)] == ROWS * 2
    assert len(downloads) < 10
