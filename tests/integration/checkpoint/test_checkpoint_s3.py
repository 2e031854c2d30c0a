"""Backends and checkpoints on a real S3 server that fails."""

import asyncio
import random
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from runtime import (
    CheckpointCorrupt,
    CheckpointError,
    CheckpointManager,
    CheckpointWriter,
    LocalBackend,
    MisuseError,
    S3Backend,
)
from runtime.checkpoint.managing import runs
from runtime.checkpoint.series import Series
from runtime.processes import lease
from runtime.storage import s3 as module
from runtime.storage import s3_client
from runtime.storage.store import StoreAddress, put
from tests.unit.checkpoint.faults import Died
from tests.unit.checkpoint.saves import save

DATA = random.Random(0).randbytes(3500)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(module, "PART_BYTES", 1000)


@pytest.mark.parametrize("kind", ["local", "s3", "express"])
async def test_all_backends_do_the_same(kind, s3, tmp_path):
    if kind == "express":
        s3.fail("* * express")
    backend = LocalBackend(tmp_path) if kind == "local" else S3Backend(f"{s3.bucket}/in here")
    for name, data in {"a/empty": b"", "a/ü +%": b"small", "large": DATA}.items():
        assert sorted(
            await asyncio.gather(*(backend.write_if_absent(name, data) for _ in range(3)))
        ) == [False, False, True]
        await backend.write(name, data := data[::-1])
        for start, size in [(0, None), (2, 0), (3, 2500), (1, 9999), (9999, None)]:
            assert await backend.read(name, start, size) == data[start:][:size]
        assert (await backend.stat(name)).size == len(data)
    assert await backend.list("a/") == ["a/empty", "a/ü +%"]
    assert await backend.list("a/e") == ["a/empty"]
    await backend.delete("large")
    assert [await backend.exists(name) for name in ("large", "a", "a/empty")] == [
        False,
        False,
        True,
    ]
    for call in (backend.read, backend.stat, backend.delete):
        with pytest.raises(FileNotFoundError):
            await call("large")
    await CheckpointWriter(backend).write_checkpoint("model", 3, DATA)
    assert await CheckpointManager(backend).load_checkpoint("model", 3) == DATA


@pytest.mark.parametrize(
    "rule",
    [
        "PUT * 503 1",
        "PUT * cut 1",
        "PUT * drop 1",
        "GET /{}/x truncate 1",
        "POST /{}/x?uploadId drop 1",
    ],
)
async def test_a_passing_fault_is_not_noticed(s3, rule):
    backend, data = S3Backend(s3.bucket), DATA[: 900 if "PUT * drop" in rule else None]
    s3.fail(rule.format(s3.bucket))
    assert await backend.write_if_absent("x", data)
    assert await backend.read("x") == data
    assert s3.left() == ["x"]


@pytest.fixture
def clock(monkeypatch):
    """Let the pauses between attempts, ours and boto3's, take only fake time."""
    clock = SimpleNamespace(now=0.0, on_sleep=lambda: None)

    def sleep(seconds):
        clock.now += seconds
        clock.on_sleep()

    fake_time = SimpleNamespace(sleep=sleep, monotonic=lambda: clock.now, time=time.time)
    monkeypatch.setattr(s3_client, "time", fake_time)
    monkeypatch.setattr("botocore.endpoint.time", fake_time)
    return clock


@pytest.mark.parametrize("status", [429, 502, 503, "cut"])
async def test_an_outage_of_minutes_is_waited_out(s3, clock, caplog, status):
    def end_after_five_minutes():
        if clock.now > 300:
            s3.fail("")

    clock.on_sleep = end_after_five_minutes
    backend = S3Backend(s3.bucket)
    assert await backend.list() == []
    s3.fail(f"PUT * {status}")
    await backend.write("x", b"weights")
    assert await backend.read("x") == b"weights"
    assert 2 <= caplog.text.count("the server is busy") <= 11


async def test_throttling_that_does_not_end_is_raised(s3, clock):
    s3.fail("PUT * 503")
    with pytest.raises(CheckpointError, match="SlowDown"):
        await S3Backend(s3.bucket).write("x", b"weights")
    assert 600 <= clock.now < 660


def test_only_a_server_that_is_known_to_exist_is_waited_for(s3, clock, monkeypatch):
    monkeypatch.setattr(s3_client, "_servers_that_answered", set())
    s3.fail("GET * cut")
    address = StoreAddress(s3.url)
    with pytest.raises(OSError, match="onnection"):
        module.S3Store(address).list_files()
    assert clock.now < 60

    with pytest.raises(OSError, match="onnection"):
        module.S3Store(address._replace(is_known_to_exist=True)).list_files()
    assert clock.now > 600


def test_a_kept_step_stays_in_a_bucket(s3):
    manager = CheckpointManager(f"s3://{s3.bucket}/run", keep_last_n=1)
    for step in (1, 2, 3):
        manager.save({"step": step}, step, keep=step == 1)
    manager.wait_sync()
    assert manager.list_checkpoints_sync() == [1, 3]


def test_states_are_saved_and_expire_in_a_directory_bucket(s3):
    s3.fail("* * express")
    manager = CheckpointManager(f"{s3.url}/run", keep_last_n=1)
    for step in (1, 2):
        manager.save({"step": step}, step).committed.result()
    assert manager.restore() == {"step": 2}
    assert [name.partition(".")[0] for name in s3.left()] == ["run/checkpoint-2"] * 2


@pytest.mark.parametrize("kind", ["list", "bytes"])
def test_a_large_upload_has_few_parts_of_one_size(s3, monkeypatch, kind):
    monkeypatch.setattr(module, "_MAX_PLANNED_UPLOAD_PARTS", 2)
    sizes = {}
    upload = s3_client.S3Client.upload

    def record_and_upload(client, operation, body, **arguments):
        if operation == "upload_part":
            sizes[arguments["PartNumber"]] = len(body)
        return upload(client, operation, body, **arguments)

    monkeypatch.setattr(s3_client.S3Client, "upload", record_and_upload)
    if kind == "list":
        asyncio.run(S3Backend(s3.bucket).write("checkpoint-1.ckpt", DATA))
    else:
        CheckpointManager(s3.url).save_sync(DATA, 1)
    assert sizes == {1: 2000, 2: 1500}
    assert CheckpointManager(s3.url).load_sync(1) == DATA


def test_bytes_by_the_settings(s3, monkeypatch):
    monkeypatch.setenv("RUNTIME_STORAGE_BUCKET", s3.bucket)
    s3.client.create_multipart_upload(
        Bucket=s3.bucket, Key="run/checkpoint-0.ckpt"
    )  # of a writer that died
    manager = CheckpointManager("/run", backend="s3", keep_last_n=2)
    for step in (1, 2, 3):
        manager.save_sync(DATA[step:], step)
    assert s3.left() == [
        f"run/checkpoint-{step}.ckpt{end}" for step in (2, 3) for end in ("", ".sha256")
    ]
    s3.client.put_object(Bucket=s3.bucket, Key="run/checkpoint-3.ckpt", Body=b"other")
    with pytest.raises(CheckpointCorrupt):
        manager.load_sync(3)
    assert manager.load_latest_sync() == DATA[2:]


def test_a_lasting_fault_is_raised_once_and_the_step_before_stands(s3, monkeypatch):
    manager = CheckpointManager(s3.url, keep_last_n=1)
    manager.save(large := DATA * 5000, 1).committed.result()
    for rule, env, words in [
        ("PUT * 503", {}, "SlowDown"),
        (f"PUT /{s3.bucket}/checkpoint-2.manifest 403", {}, "AccessDenied"),
        ("PUT * hang", {"RUNTIME_STORAGE_TIMEOUT_S": "1"}, "timeout"),
        ("", {"AWS_ACCESS_KEY_ID": "expired"}, "cannot save step 2"),
    ]:
        s3.fail(rule)
        with monkeypatch.context() as patch:
            for name, value in {"AWS_MAX_ATTEMPTS": "1", **env}.items():
                patch.setenv(name, value)
            (failing := CheckpointManager(s3.url, keep_last_n=1)).save("new", 2)
        with pytest.raises(CheckpointError, match=words):
            failing.wait_sync()
        failing.wait_sync()
        assert manager.list_checkpoints_sync() == [1]
    monkeypatch.setattr(module, "PART_BYTES", 4 << 20)
    assert manager.restore() == large
    s3.client.create_multipart_upload(
        Bucket=s3.bucket, Key="checkpoint-2.0123456789ab.parts/rank3.bin"
    )
    manager.save("next", 3).committed.result()
    assert [name.partition(".")[0] for name in s3.left()] == ["checkpoint-3"] * 2


def test_a_missing_bucket_is_not_a_first_run(s3):
    manager = CheckpointManager(f"{s3.url}-missing/run")
    for call in (
        manager.restore,
        manager.load_sync,
        manager.list_checkpoints_sync,
        lambda: manager.save_sync(b"", 1),
        lambda: manager.save({}, 1).committed.result(),
    ):
        with pytest.raises(CheckpointError, match="NoSuchBucket"):
            call()


def test_a_bucket_is_not_changed_while_the_lease_of_the_host_has_run_out(s3, tmp_path):
    path = lease.locate(str(tmp_path))
    store = module.S3Store(StoreAddress(s3.url, lease_path=path))
    for name in ("replaced", "removed"):
        put(store, name, [b"old"])

    lease.renew(path, lease.read_clock())
    with ThreadPoolExecutor(3) as threads:
        changes = [
            threads.submit(put, store, "replaced", [b"new"]),
            threads.submit(put, store, "large", [DATA]),
            threads.submit(store.remove, "removed"),
        ]
        wait(changes, timeout=0.5)
        meanwhile = {name: store.read(name) for name in store.list_files()}
        lease.renew(path, lease.read_clock() + 600)
    assert meanwhile == {"removed": b"old", "replaced": b"old"}
    assert {name: store.read(name) for name in store.list_files()} == {
        "large": DATA,
        "replaced": b"new",
    }


@pytest.fixture
def freeze(s3, monkeypatch):
    """Make a store whose host freezes just before it sends a request, after the lease's check.

    `meanwhile` is what its successor does. A host that `is_lost` is killed at its next check.
    """

    def make_store(method, suffix, meanwhile, *, is_lost=True):
        has_frozen = False

        def check_lease(lease_path, request, **_):
            nonlocal has_frozen
            if not lease_path or request.method in ("GET", "HEAD"):
                return
            if has_frozen and is_lost:
                raise Died
            url = urlsplit(request.url)
            # A multipart upload begins with a POST too, which changes nothing.
            is_chosen = (
                request.method == method and url.path.endswith(suffix) and url.query != "uploads"
            )
            if is_chosen and not has_frozen:
                has_frozen = True
                meanwhile()

        monkeypatch.setattr(s3_client, "_wait_for_lease", check_lease)
        return module.S3Store(StoreAddress(s3.url, lease_path="lease"))

    return make_store


@pytest.mark.parametrize("is_saved_again", [False, True])
def test_a_frozen_writer_leaves_its_successor_s_state_even_without_a_lease(
    s3, freeze, is_saved_again
):
    successor = module.S3Store(StoreAddress(s3.url))
    if is_saved_again:
        save(None, "old", store=successor)
    go_on = partial(save, None, "successor", store=successor)
    frozen = freeze("PUT", ".manifest.json", go_on, is_lost=False)
    assert "no other job may save" in save(None, "frozen", store=frozen)
    assert CheckpointManager(s3.url).restore() == "successor"


def test_a_lost_host_does_not_expire_a_step_that_its_successor_has_saved_again(s3, freeze):
    successor = module.S3Store(StoreAddress(s3.url))
    save(None, "old", store=successor)
    frozen = freeze("DELETE", ".manifest.json", partial(save, None, "successor", store=successor))
    with pytest.raises(Died):
        save(None, "frozen", step=2, keep=1, store=frozen)
    assert CheckpointManager(s3.url).restore(step=1) == "successor"


@pytest.mark.parametrize("suffix", [".sha256", ".ckpt"])
def test_a_lost_host_does_not_replace_its_successor_s_bytes(s3, freeze, suffix):
    successor = CheckpointManager(s3.url)
    frozen = freeze("PUT", suffix, partial(successor.save_sync, b"successor", 1))
    with pytest.raises(Died):
        Series(frozen).commit(1, memoryview(b"frozen"))
    assert successor.load_sync(1) == b"successor"


@pytest.mark.parametrize(
    ("method", "data"), [("PUT", b"small"), ("POST", DATA)], ids=["small", "large"]
)
def test_of_two_healthy_writers_the_last_one_wins(s3, freeze, method, data):
    other = module.S3Store(StoreAddress(s3.url))
    store = freeze(method, "/x", partial(put, other, "x", [b"other"]), is_lost=False)
    put(store, "x", [data])
    assert other.read("x") == data


def test_a_server_that_refuses_conditions_is_used_without_them(s3, tmp_path):
    store = module.S3Store(StoreAddress(s3.url, lease_path=lease.locate(str(tmp_path))))
    # A refused upload is first repeated without Content-MD5.
    s3.fail("PUT * 501 2\nDELETE * 501 1")
    put(store, "x", [b"weights"])
    assert store.read("x") == b"weights"
    store.remove("x")
    assert s3.left() == []


def test_a_prefix_holds_one_history_and_remembers_its_limit(s3) -> None:
    first = CheckpointManager(s3.url, keep_last_n=None)
    for step in range(10, 80, 10):
        first.save_sync(b"first", step)
    first.save("first", 70).committed.result()

    runs._uses.clear()
    second = CheckpointManager(s3.url)
    with pytest.raises(MisuseError, match="of an earlier run"):
        second.save_sync(b"second", 25)
    with pytest.raises(MisuseError, match="of an earlier run"):
        second.save("second", 25)

    second.load_sync(20)
    second.save_sync(b"second", 25)
    second.save("second", 25).committed.result()
    assert (second.load_latest_sync(), second.restore()) == (b"second", "second")
    assert second.list_checkpoints_sync() == [10, 20, 25]
    assert second.load_sync(30) == b"first"
