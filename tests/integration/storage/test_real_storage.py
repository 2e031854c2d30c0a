"""Saves, held steps, exports and datasets on MinIO, on rclone's mount, and on models of mounts."""

import gc
import json
import os
import re
from contextlib import ExitStack, closing

import boto3
import pytest
import torch
from safetensors.torch import load_file

from runtime import CheckpointError, CheckpointManager, DatasetRegistry, ShardedDataset
from runtime.cli import main
from runtime.storage import caches, s3_client
from runtime.storage.s3 import S3Store
from runtime.storage.store import StoreAddress, put
from tests.support.real_storage import mount_folder, run_minio
from tests.support.testbed.s3_server import CREDENTIALS
from tests.unit.checkpoint.saves import save

ROWS = "".join(f"{number}\n" for number in range(100))
LONG_CACHE_S = 600

TRAIN = """
    import os, sys, time
    import runtime, torch

    path, data = sys.argv[1:]
    rank = int(os.environ["RANK"])
    checkpoints = runtime.CheckpointManager(path, keep_last_n=2)

    def make_state(step):
        return {"model": {"weight": torch.full([9000], step)}, "own": [step + rank]}

    if not checkpoints.list_checkpoints_sync():
        runtime.barrier("looked")
        for step in (1, 2, 3):
            checkpoints.save(make_state(step), step).committed.result()
        checkpoints.save(make_state(4), 4, durable=False)
        runtime.barrier("held")
        if rank == 1:
            os._exit(1)
        time.sleep(600)

    assert checkpoints.restore()["own"][0] == 4 + rank
    assert checkpoints.list_checkpoints_sync() == [2, 3, 4]
    assert checkpoints.verify_sync(2)

    runtime.DatasetRegistry().register("rows", data, "text", shard_size=50)
    print("rows:", len(list(runtime.ShardedDataset("rows"))))
"""


@pytest.fixture
def mount(tmp_path):
    """`mount(kind, cache_s)`: another host's view of the folder `store`."""
    with ExitStack() as mounts:

        def mount(kind, cache_s):
            place = tmp_path / f"mount{len(list(tmp_path.glob('mount*')))}"
            return mounts.enter_context(mount_folder(kind, tmp_path / "store", place, cache_s))

        yield mount


@pytest.fixture
def minio(tmp_path, monkeypatch):
    """Provide a client of MinIO, whose bucket is named "bucket"."""
    with run_minio(tmp_path) as url:
        for name, value in (CREDENTIALS | {"AWS_ENDPOINT_URL": url}).items():
            monkeypatch.setenv(name, value)
        with closing(boto3.Session().client("s3")) as client:
            client.create_bucket(Bucket="bucket")
            yield client
    gc.collect()  # The product's clients close their sockets when they are collected.


@pytest.fixture
def train_and_export(write, launch, tmp_path):
    """Run a job that saves, crashes with a held step, resumes and reads a dataset. Then export."""

    def train_and_export(path, data, model, env=None):
        write("train.py", TRAIN)
        job = launch("-n", "2", "--max-restarts", "1", "train.py", path, data, env=env)
        assert job.wait(200) == 0, job.describe()
        assert job.out.count("rows: 50") == 2
        assert "warning" not in (job.out + job.err).lower()

        for step in ("3", "4"):  # The second replaces the first.
            export = ["ckpt", "export", str(path), f"{model}/", "--key=model", f"--step={step}"]
            assert main(export) == 0
        assert os.listdir(model) == ["model.safetensors"]
        assert load_file(model / "model.safetensors")["weight"].tolist() == [4] * 9000

    return train_and_export


def test_a_job_on_minio_encrypts_its_uploads(minio, train_and_export, tmp_path):
    minio.put_object(Bucket="bucket", Key="data/rows.txt", Body=ROWS)
    env = {name: os.environ[name] for name in (*CREDENTIALS, "AWS_ENDPOINT_URL")}
    env["RUNTIME_STORAGE_UPLOAD_ARGS"] = "ServerSideEncryption=aws:kms, SSEKMSKeyId=key"

    train_and_export("s3://bucket/run", "s3://bucket/data", tmp_path / "model", env)

    for entry in minio.list_objects_v2(Bucket="bucket", Prefix="run/")["Contents"]:
        head = minio.head_object(Bucket="bucket", Key=entry["Key"])
        assert head["ServerSideEncryption"] == "aws:kms"


@pytest.mark.parametrize("is_amazon", [False, True])
def test_minio_checks_the_checksums_of_uploads(minio, monkeypatch, is_amazon):
    if is_amazon:
        monkeypatch.setattr(s3_client, "_AMAZON_HOST", re.compile(r"127\.0\.0\.1"))
    store = S3Store(StoreAddress("s3://bucket"))
    data = bytearray(os.urandom(17 << 20))  # A smaller object has no parts.
    put(store, "x", [memoryview(data)])
    assert store.read("x") == data
    head = minio.head_object(Bucket="bucket", Key="x", ChecksumMode="ENABLED")
    assert ("ChecksumCRC32" in head) == is_amazon

    def change_byte(params, **_):
        if "Body" in params and params.get("PartNumber", 1) == 1:
            data[0] = (data[0] + 1) % 256

    def make_damaging_client(address, make_client=s3_client._make_boto_client):
        client = make_client(address)
        client.meta.events.register("before-parameter-build.s3", change_byte)
        return client

    monkeypatch.setattr(s3_client, "_make_boto_client", make_damaging_client)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    for size in (100, len(data)):
        with pytest.raises(OSError, match="ChecksumMismatch" if is_amazon else "BadDigest"):
            put(S3Store(StoreAddress("s3://bucket")), "damaged", [memoryview(data)[:size]])
    assert store.list_files() == ["x"]


def test_minio_gets_the_declared_checksum_at_any_size(minio):
    data = os.urandom(17 << 20)
    for algorithm in ("CRC32", "sha256"):
        store = S3Store(StoreAddress("s3://bucket", upload_args=f"ChecksumAlgorithm={algorithm}"))
        for size in (100, len(data)):
            put(store, "x", [data[:7], data[7:size]])
            assert store.read("x") == data[:size]
            head = minio.head_object(Bucket="bucket", Key="x", ChecksumMode="ENABLED")
            assert f"Checksum{algorithm.upper()}" in head


def test_without_keys_only_a_public_bucket_is_read(minio, monkeypatch):
    CheckpointManager("s3://bucket/run").save_sync(b"weights", 1)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"):
        monkeypatch.setenv(name, os.devnull)
    checkpoints = CheckpointManager("s3://bucket/run")
    with pytest.raises(CheckpointError, match="each host needs credentials"):
        checkpoints.load_sync(1)

    anybody_reads = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": ["s3:GetObject", "s3:ListBucket"],
        "Resource": ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"],
    }
    policy = {"Version": "2012-10-17", "Statement": [anybody_reads]}
    minio.put_bucket_policy(Bucket="bucket", Policy=json.dumps(policy))
    assert checkpoints.load_latest_sync() == b"weights"
    with pytest.raises(CheckpointError, match="no AWS credentials are found"):
        checkpoints.save_sync(b"other", 2)


@pytest.mark.parametrize("kind", ["rclone", "gcsfuse"])
def test_a_job_on_a_mount(kind, mount, train_and_export, tmp_path):
    folder = mount(kind, LONG_CACHE_S)
    (folder / "rows.txt").write_text(ROWS)

    train_and_export(folder / "run", folder / "rows.txt", folder / "model")

    # The job's end may interrupt a heartbeat of its claim.
    leftovers = [file.name for file in (tmp_path / "store").rglob("*.tmp")]
    assert [name for name in leftovers if not name.startswith(".job")] == []


@pytest.mark.parametrize("kind", ["rclone", "forgetful"])
def test_two_hosts_save_through_their_caches_and_both_find_the_step(kind, mount, caplog):
    paths = [mount(kind, cache_s=1) / "run" for _ in range(2)]
    managers = [CheckpointManager(path) for path in paths]
    assert [manager.list_checkpoints_sync() for manager in managers] == [[], []]

    assert save(paths, {"own": torch.zeros(9)}, {"own": torch.ones(9)}) == ""

    for manager in managers:
        assert manager.list_checkpoints_sync() == [1]
        assert manager.verify_sync(1)
    assert not caplog.records


def test_a_first_step_is_found_by_a_host_that_has_looked_before(mount, tmp_path):
    evaluator = CheckpointManager(mount("gcsfuse", LONG_CACHE_S) / "runs" / "first")
    for step in (1, 2):
        with pytest.raises(CheckpointError, match="no checkpoint of step"):
            evaluator.restore(step=step)
        save(tmp_path / "store" / "runs" / "first", {"step": step}, step=step)
        assert evaluator.restore(step=step) == {"step": step}


def test_hosts_with_different_mounts_are_told_so(mount, monkeypatch):
    monkeypatch.setattr(caches, "CACHE_LIMIT_S", 0.3)
    folder = mount("gcsfuse", LONG_CACHE_S)
    assert "same file system" in save([folder / "a", folder / "b"], 0, 1)


def test_a_mount_without_rename_names_the_way_and_keeps_the_old_model(mount, tmp_path):
    folder = mount("mountpoint", 0)
    assert "write 's3://bucket/prefix'" in save(folder / "run", "state")

    old_model = tmp_path / "store" / "model" / "model.safetensors"
    old_model.parent.mkdir()
    old_model.write_bytes(b"old")
    save(tmp_path / "run", {"weight": torch.ones(2)})
    assert main(["ckpt", "export", str(tmp_path / "run"), f"{folder}/model/"]) == 1
    assert list(old_model.parent.iterdir()) == [old_model]
    assert old_model.read_bytes() == b"old"


def test_a_dataset_cache_leaves_a_mount_that_cannot_read_back(mount, tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(mount("rclone", LONG_CACHE_S)))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "rows.txt").write_text(ROWS)
    DatasetRegistry().register("rows", tmp_path / "rows.txt", "text")
    assert list(ShardedDataset("rows")) == ROWS.split()
    assert list(tmp_path.glob("peer-runtime-datasets-*/*.entry"))
