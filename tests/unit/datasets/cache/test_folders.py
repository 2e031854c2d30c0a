"""The cache's folder: one maker for each entry, and a bounded size."""

import errno
import fcntl
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.datasets.cache import folders
from runtime.datasets.cache.folders import Cache, CacheUnwritable, EntryBusy

KEY = "0" * 32


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    return tmp_path / "cache"


def build(writer):
    writer.add_samples([b"sample"])


def test_the_default_folder_is_private_and_in_the_users_cache(tmp_path, monkeypatch):
    monkeypatch.delenv("RUNTIME_DATASET_CACHE_DIR")
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    expected = tmp_path / ".cache/peer-runtime/datasets"
    assert Cache().make(KEY, build, wait=True) == f"{expected}/{KEY}.entry"
    assert expected.stat().st_mode & 0o077 == 0


def test_one_makes_an_entry_while_the_others_pass_or_wait(folder):
    has_begun = threading.Event()
    may_end = threading.Event()
    builds = []

    def build_slowly(writer):
        builds.append(writer)
        has_begun.set()
        may_end.wait()
        build(writer)

    with ThreadPoolExecutor(8) as pool:
        futures = [pool.submit(Cache().make, KEY, build_slowly, wait=True) for _ in range(8)]
        try:
            has_begun.wait()
            assert Cache().find(KEY) is None
            with pytest.raises(EntryBusy):
                Cache().make(KEY, build, wait=False)
        finally:
            may_end.set()
    assert {future.result() for future in futures} == {Cache().find(KEY)}
    assert len(builds) == 1
    assert os.listdir(folder) == [f"{KEY}.entry"]


def test_a_file_system_without_locks_is_no_obstacle(folder, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", refuse)
    Cache().make(KEY, build, wait=False)
    assert os.listdir(folder) == [f"{KEY}.entry"]


def test_a_failed_build_leaves_nothing(folder):
    with pytest.raises(ZeroDivisionError):
        Cache().make(KEY, lambda writer: 1 / 0, wait=True)
    assert os.listdir(folder) == []


def test_the_oldest_entries_go_but_not_those_in_use_nor_other_files(folder, monkeypatch):
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_LIMIT_GIB", "1")
    folder.mkdir()
    old, in_use, also_in_use = (f"{digit * 32}.entry" for digit in "123")
    abandoned = f"{'4' * 32}.host.part"
    for name in (old, in_use, also_in_use, abandoned, "notes.entry"):
        with open(folder / name, "wb") as file:
            file.truncate(600 << 20)  # It takes no room on the disk.
    for name in (old, abandoned, "notes.entry"):
        os.utime(folder / name, (1, 1))

    # A process's first write looks at no other entry. A later one does.
    monkeypatch.setattr(folders, "_BYTES_BETWEEN_SPACE_CHECKS", 1000)

    def build_beside_old(writer):
        assert (folder / old).exists()
        build(writer)

    Cache().make(KEY, build_beside_old, wait=True)
    Cache().make(KEY, build, wait=True)
    assert set(os.listdir(folder)) == {in_use, also_in_use, "notes.entry", f"{KEY}.entry"}


def test_the_last_room_of_a_disk_is_left_free(folder, monkeypatch):
    nearly_full = shutil.disk_usage("/")._replace(total=100 << 30, free=1 << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: nearly_full)
    with pytest.raises(CacheUnwritable, match="nearly full"):
        Cache().make(KEY, build, wait=True)
    assert os.listdir(folder) == []
