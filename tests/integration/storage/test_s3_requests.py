"""Many files, steps or tensors on S3 take few requests, and those overlap."""

import io
import json
import random
import threading
from collections import Counter

import pyarrow.parquet
import pytest
import safetensors.torch
import torch
from botocore.client import BaseClient

from runtime import CheckpointManager, DatasetRegistry, ShardedDataset, cli
from runtime.datasets.cache import parts
from runtime.datasets.registry import look_up

FILE_COUNT = 6


class Requests:
    """Counts the requests of all clients, and may change the answers."""

    def __init__(self):
        self.counts = Counter()
        self.downloaded_bytes = 0
        self.change_answer = lambda operation, answer: None
        self._awaited = None

    def clear(self):
        self.counts.clear()
        self.downloaded_bytes = 0

    def demand_overlap(self, operation, keys):
        """Hold the first request for each of `keys` until those for all others have begun."""
        self._awaited = (operation, set(keys), threading.Barrier(len(keys), timeout=30))

    def make(self, call, client, operation, arguments):
        if self._awaited is not None:
            awaited_operation, keys, barrier = self._awaited
            if operation == awaited_operation and arguments["Key"] in keys:
                keys.remove(arguments["Key"])
                barrier.wait()
        answer = call(client, operation, arguments)
        self.counts[operation] += 1
        if operation == "GetObject":
            self.downloaded_bytes += answer["ContentLength"]
        self.change_answer(operation, answer)
        return answer


@pytest.fixture
def requests(s3, monkeypatch, tmp_path):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    made = Requests()
    call = BaseClient._make_api_call
    monkeypatch.setattr(BaseClient, "_make_api_call", lambda *args: made.make(call, *args))
    return made


def upload_files(s3, folder, format, row_count=100):
    """Put the same files into the bucket and into `folder`. Return their keys and all rows."""
    folder.mkdir()
    data = random.Random(0)
    keys = []
    all_rows = []
    for number in range(FILE_COUNT):
        rows = [{"text": data.randbytes(1000).hex()} for _ in range(row_count + number)]
        content = io.BytesIO()
        if format == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), content)
        else:
            content.writelines(json.dumps(row).encode() + b"\n" for row in rows)
        keys.append(f"data/{number}.{format}")
        s3.client.put_object(Bucket=s3.bucket, Key=keys[-1], Body=content.getvalue())
        (folder / f"{number}.{format}").write_bytes(content.getvalue())
        all_rows += rows
    return keys, all_rows


def test_parquet_files_are_scanned_together_with_what_their_listing_says(s3, requests, tmp_path):
    keys, rows = upload_files(s3, tmp_path / "data", "parquet")
    requests.clear()
    requests.demand_overlap("GetObject", keys[1:-1])
    DatasetRegistry().register("remote", f"{s3.url}/data", "parquet")
    assert requests.counts["HeadObject"] == 1
    assert requests.counts["GetObject"] <= 3 * FILE_COUNT + 4
    assert list(ShardedDataset("remote")) == rows


def test_a_jsonl_file_is_downloaded_once_and_not_at_a_later_start(
    s3, requests, tmp_path, monkeypatch
):
    monkeypatch.setattr(parts, "BLOCK_BYTES", 1 << 20)
    upload_files(s3, tmp_path / "data", "jsonl", row_count=1300)
    size = sum(file.stat().st_size for file in tmp_path.glob("data/*"))
    DatasetRegistry().register("first", f"{s3.url}/data", "jsonl")
    assert size < requests.downloaded_bytes < 1.1 * size

    requests.clear()
    DatasetRegistry().register("later", f"{s3.url}/data", "jsonl")
    assert requests.counts == {"ListObjectsV2": 1, "HeadObject": 1, "GetObject": 4}

    # Stored positions have these digests.
    DatasetRegistry().register("local", tmp_path / "data", "jsonl")
    remote, local = (look_up(name, None).index for name in ("later", "local"))
    assert (remote.content, remote.file_digest) == (local.content, local.file_digest)


def test_a_small_jsonl_file_is_downloaded_once(s3, requests, tmp_path):
    _, rows = upload_files(s3, tmp_path / "data", "jsonl")
    size = sum(file.stat().st_size for file in tmp_path.glob("data/*"))
    DatasetRegistry().register("small", f"{s3.url}/data", "jsonl")
    assert size < requests.downloaded_bytes < 1.1 * size
    assert list(ShardedDataset("small")) == rows


@pytest.mark.parametrize("spell", [lambda tag: "", lambda tag: tag.strip('"')])
def test_a_listing_whose_etags_differ_is_not_taken_for_an_edit(s3, requests, tmp_path, spell):
    def change_listing(operation, answer):
        for entry in answer.get("Contents", ()):
            entry["ETag"] = spell(entry["ETag"])

    keys, rows = upload_files(s3, tmp_path / "data", "jsonl")
    requests.change_answer = change_listing
    requests.demand_overlap("HeadObject", keys[1:])
    DatasetRegistry().register("spelled", f"{s3.url}/data", "jsonl")
    assert list(ShardedDataset("spelled")) == rows


def test_an_export_reads_each_byte_about_once(s3, requests):
    adapter = {f"layers.{number}.weight": torch.rand(16, 1024) for number in range(60)}
    manager = CheckpointManager(f"{s3.url}/run")
    manager.save({"adapter": adapter}, 1).committed.result()
    requests.clear()
    manager.export("adapter.safetensors", key="adapter")
    torch.testing.assert_close(safetensors.torch.load_file("adapter.safetensors"), adapter)
    assert requests.counts["GetObject"] < 20
    assert requests.downloaded_bytes < 1.2 * sum(tensor.nbytes for tensor in adapter.values())


def test_steps_are_listed_together(s3, requests, capsys):
    manager = CheckpointManager(f"{s3.url}/run")
    for step in (1, 2, 3):
        manager.save({"step": step}, step).committed.result()
    manifests = [key for key in s3.left() if key.count("/") == 1 and key.endswith(".json")]
    assert len(manifests) == 3
    requests.demand_overlap("GetObject", manifests)
    assert cli.main(["ckpt", "ls", f"{s3.url}/run", "--json"]) == 0
    assert [row["step"] for row in json.loads(capsys.readouterr().out)] == [1, 2, 3]
