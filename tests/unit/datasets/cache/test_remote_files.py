"""Read a bucket's files in blocks, ahead and once. A folder takes the place of the bucket."""

import gzip
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

from runtime import DatasetError, DatasetRegistry
from runtime.datasets.cache import parts
from runtime.datasets.files import storage
from runtime.datasets.registry import look_up
from runtime.datasets.samples import SampleReader
from runtime.storage.folder import FolderStore

ROWS = list(range(100, 140))
LINES = "".join(f"{row}\n" for row in ROWS).encode()


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    """Provide a plain and a compressed file, as another host than the one that has scanned them."""
    contents = {"a.jsonl": LINES, "b.jsonl.gz": gzip.compress(LINES)}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    folder = FolderStore(str(tmp_path))

    def download(name, ahead, size=None):
        bucket.downloads.append(name)
        return folder.open(name, ahead)

    bucket = SimpleNamespace(
        path="s3://bucket",
        open=download,
        is_file_system=False,
        concurrent_reads=2,
        list_stamps=lambda prefix: {name: bucket.read_stamp(name) for name in contents},
        read_stamp=lambda name: (len(contents[name]), bucket.tag),
        tag=str(tmp_path),
        downloads=[],
    )
    monkeypatch.setattr(storage, "_open_bucket", lambda address: bucket)
    monkeypatch.setattr(parts, "BLOCK_BYTES", 39)
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    DatasetRegistry().register(tmp_path.name, "s3://bucket", "jsonl")
    shutil.rmtree(tmp_path / "cache")
    bucket.downloads.clear()
    bucket.reader = SampleReader(look_up(tmp_path.name, None).index)
    return bucket


def test_only_the_expected_blocks_are_fetched_ahead_and_none_twice(bucket):
    reader = bucket.reader
    reader.prepare()
    reader.expect([range(10, 20)], later=[range(39, 41)])
    reader._prefetch_executor.submit(int).result(30)
    assert sorted(bucket.downloads) == ["a.jsonl", "a.jsonl", "b.jsonl.gz"]
    assert reader.read([10, 19, 39, 40]) == [110, 119, 139, 100]
    assert len(bucket.downloads) == 3
    assert reader.read(range(80)) == ROWS * 2
    assert len(bucket.downloads) == 5


def test_a_new_upload_is_fetched_whole_and_an_edited_file_is_refused(bucket, tmp_path):
    assert bucket.reader.read([0]) == [100]
    bucket.tag = "uploaded again"
    bucket.reader.expect([])
    assert bucket.reader.read([0, 39]) == [100, 139]

    (tmp_path / "a.jsonl").write_bytes(LINES.replace(b"100", b"999"))
    bucket.tag = "edited"
    bucket.reader.expect([])
    with pytest.raises(DatasetError, match="has changed since it was registered"):
        bucket.reader.read([0])


def test_a_whole_shuffle_fetches_its_first_batch_before_the_rest(bucket, tmp_path):
    index = replace(look_up(tmp_path.name, None).index, mixes_all=True)
    reader = SampleReader(index)
    reader.expect([index.find_samples(shard) for shard in range(index.shards)])
    reader._prefetch_executor.submit(int).result(30)
    assert bucket.downloads == []
    assert reader.read([0]) == [100]
    reader._prefetch_executor.submit(int).result(30)
    assert len(bucket.downloads) == 5
