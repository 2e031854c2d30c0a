"""Keys that are renewed in the credentials file while a store is at work on a real server."""

import itertools
import json
import os
from types import SimpleNamespace

import pytest

from runtime.storage import s3 as s3_store
from runtime.storage import s3_client
from runtime.storage.store import StoreAddress
from tests.support.testbed.s3_server import CREDENTIALS


@pytest.fixture
def expire(s3, tmp_path, monkeypatch):
    """Provide a function that lets the present keys expire at the nth request of an operation.

    The server knows one pair of keys. So each file's keys are made that pair while they are valid.
    It returns the list of the requests that the server then refuses.
    """
    file = tmp_path / "keys"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    secret = CREDENTIALS["AWS_SECRET_ACCESS_KEY"]
    file.write_text(f"[default]\naws_access_key_id = old\naws_secret_access_key = {secret}\n")
    make_client = s3_client._make_boto_client

    def expire_at(operation, nth, new_key="new"):
        valid = {"old", "new"}
        numbers = itertools.count(1)
        refused = []

        def sign(request, event_name, **_):
            if event_name.endswith(operation) and next(numbers) == nth:
                file.write_text(file.read_text().replace("= old", f"= {new_key}"))
                valid.remove("old")
            header = request.headers["Authorization"].decode()
            key = header.partition("Credential=")[2].partition("/")[0]
            if key in valid:
                known = CREDENTIALS["AWS_ACCESS_KEY_ID"]
                request.headers["Authorization"] = header.replace(f"={key}/", f"={known}/")
            else:
                refused.append(event_name)

        def make_watched_client(address):
            client = make_client(address)
            client.meta.events.register("before-send.s3", sign)
            return client

        monkeypatch.setattr(s3_client, "_make_boto_client", make_watched_client)
        return refused

    return expire_at


@pytest.mark.parametrize(
    ("operation", "nth"),
    [
        ("UploadPart", 2),
        ("CompleteMultipartUpload", 1),
        ("GetObject", 3),
        ("HeadObject", 1),
        ("ListObjectsV2", 1),
    ],
)
def test_renewed_keys_are_picked_up(s3, expire, monkeypatch, operation, nth):
    refused = expire(operation, nth)
    store = s3_store.S3Store(StoreAddress(s3.url))
    data = os.urandom(16 << 20)
    monkeypatch.setattr(s3_store, "PART_BYTES", 5 << 20)
    with store.stage("a", [data]) as staged:
        store.publish(staged, "a")
    monkeypatch.setattr(s3_store, "PART_BYTES", 2 << 20)
    assert store.read("a") == data
    assert store.stat("a").size == len(data)
    assert store.list_files() == ["a"]
    assert refused


def test_wrong_keys_fail_at_the_second_request(s3, expire):
    refused = expire("ListObjectsV2", 1, new_key="wrong")
    with pytest.raises(OSError, match="InvalidAccessKeyId"):
        s3_store.S3Store(StoreAddress(s3.url)).list_files()
    assert len(refused) == 2


@pytest.mark.parametrize("failure", ["expired", "exit 1"])
def test_a_renewal_that_fails_is_repeated(s3, tmp_path, monkeypatch, caplog, failure):
    keys = {
        "Version": 1,
        "AccessKeyId": CREDENTIALS["AWS_ACCESS_KEY_ID"],
        "SecretAccessKey": CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
    }
    program = tmp_path / "renew.sh"

    def hand_out_keys(year):
        text = json.dumps(keys | {"Expiration": f"{year}-01-01T00:00:00Z"})
        program.write_text(f"echo '{text}'")

    if failure == "expired":
        hand_out_keys(2000)
    else:
        program.write_text(failure)
    (tmp_path / "config").write_text(f"[default]\ncredential_process = sh {program}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setattr(s3_client, "_servers_that_answered", set())
    pauses = []
    fake_time = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    monkeypatch.setattr(s3_client, "time", fake_time)
    # The writer of an in-memory checkpoint has such an address, even if no keys have ever worked.
    store = s3_store.S3Store(StoreAddress(s3.url, is_known_to_exist=True))

    with pytest.raises(OSError, match=r"still expired|retrieving credentials"):
        store.list_files()
    assert len(pauses) == 2
    assert "cannot be renewed" not in caplog.text

    fake_time.sleep = lambda seconds: hand_out_keys(2999)
    assert store.list_files() == []
