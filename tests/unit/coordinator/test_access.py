"""The address of a coordinator, and the file with its key."""

import os
import stat
import tempfile
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from runtime.coordinator import access
from runtime.errors import ConfigError


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("tcp://node1:7000", ("node1", 7000)),
        ("http://node1:7000/", ("node1", 7000)),
        (" node1:7000\n", ("node1", 7000)),
        ("node1", ("node1", 50051)),
        ("node1:0", ("node1", 0)),
        ("[::1]:7000", ("::1", 7000)),
    ],
)
def test_a_url_is_read_as_host_and_port(url, expected):
    assert access.parse_url(url) == expected


@pytest.mark.parametrize(
    "url", ["", ":7000", "https://node1", "node1:port", "node1:70000", "node1:7000/api", "[::1"]
)
def test_a_wrong_url_is_refused_with_the_form_to_write(url):
    with pytest.raises(ConfigError, match="write tcp://HOST:PORT"):
        access.parse_url(url)


def test_the_key_is_in_the_home_folder_unless_a_variable_names_a_file(
    key_file, tmp_path, monkeypatch
):
    assert access.get_key_path() == str(key_file)
    monkeypatch.delenv("COORDINATOR_KEY_FILE")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert access.get_key_path() == str(tmp_path / ".runtime" / "coordinator.key")


def test_a_new_key_can_be_read_only_by_its_owner(key_file):
    access.read_or_create_key()
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert stat.S_IMODE(key_file.parent.stat().st_mode) == 0o700


def test_a_coordinator_keeps_its_key_across_starts():
    assert access.read_or_create_key() == access.read_or_create_key() == access.read_key()


def test_coordinators_that_start_together_agree_on_one_key(key_file):
    with ThreadPoolExecutor(8) as pool:
        starts = [pool.submit(access.read_or_create_key) for _ in range(8)]
    assert [start.result() for start in starts] == [access.read_key()] * 8
    assert list(key_file.parent.iterdir()) == [key_file]


def test_a_key_that_was_copied_with_an_editor_is_the_same_key(key_file):
    key = access.read_or_create_key()
    key_file.write_bytes(b"\xef\xbb\xbf" + key_file.read_bytes().strip() + b"\r\n")
    assert access.read_key() == key


@pytest.mark.parametrize("content", [b"", b"password", b"ab" * 63, b"\xff\xfe"])
def test_a_file_that_is_no_key_is_refused_and_left_as_it_is(key_file, content):
    key_file.parent.mkdir()
    key_file.write_bytes(content)
    with pytest.raises(ConfigError, match="is not the key of a coordinator"):
        access.read_or_create_key()
    assert key_file.read_bytes() == content


def test_a_worker_makes_no_key(key_file):
    with pytest.raises(FileNotFoundError):
        access.read_key()
    assert not key_file.exists()


def test_a_key_is_refused_if_others_can_read_it(monkeypatch):
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        file.write(b"ab" * 64)
        file.flush()
        monkeypatch.setenv("COORDINATOR_KEY_FILE", file.name)
        key = access.read_key()
        os.chmod(file.name, 0o644)
        with pytest.raises(ConfigError, match=f"chmod 600 {file.name}"):
            access.read_key()

        # Kubernetes mounts a secret with this mode, on a read-only file system.
        monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
        assert access.read_key() == key
