"""Finds a dataset's files, and opens them: on disk or on S3."""

from __future__ import annotations

import glob
import io
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import cache
from typing import IO, Any

from runtime import config
from runtime.checkpoint.paths import address_of
from runtime.checkpoint.s3 import Bucket
from runtime.checkpoint.store import Address
from runtime.errors import DatasetError, listed

ENDINGS = {
    "parquet": "parquet|parq|pq",
    "csv": "csv|tsv",
    "jsonl": "jsonl|ndjson",
    "tfrecord": "tfrecords?|tfrec",
    "text": "txt|text",
}


def find(paths: Sequence[str], format: str, *, needed: bool = True) -> dict[str, int]:
    """Files and their sizes. Each path is a file, a pattern, or a folder, of which the files with the format's ending count."""
    found: dict[str, int] = {}
    for path in paths:
        with telling(path):
            files, is_folder = _in_bucket(path) if re.match(r"\w+:/", path) else _on_disk(path)
        ending = re.compile(
            rf"\.({ENDINGS[format]})(-\d+-of-\d+)?(\.(gz|zst|bz2|xz))?$", re.IGNORECASE
        )
        names = [name for name in files if not is_folder or ending.search(name)]
        if needed and not names:
            others = f", but {listed(sorted(map(os.path.basename, files)), 4)}; a pattern such as '*.json' takes other endings"
            raise DatasetError(f"{path}: there is no {format} file{others if files else ''}", path)
        found |= {name: files[name] for name in sorted(names, key=_naturally)}
    return found


def _naturally(name: str) -> tuple[str, str]:
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), name), name


def _is_hidden(below: str) -> bool:
    """As Spark's _temporary, Jupyter's copies and Excel's lock files."""
    return any(part.startswith((".", "_", "~$")) for part in below.split("/"))


def _on_disk(given: str) -> tuple[dict[str, int], bool]:
    path = given if os.path.exists(given) else os.path.expandvars(os.path.expanduser(given))
    if is_folder := os.path.isdir(path):
        names = [
            os.path.join(path, name)
            for name in glob.glob("**", root_dir=path, recursive=True)
            if not _is_hidden(name)
        ]
    else:
        names = [path] if os.path.exists(path) else glob.glob(path, recursive=True)
    return {
        os.path.abspath(name): os.path.getsize(name) for name in names if not os.path.isdir(name)
    }, is_folder


def _in_bucket(url: str) -> tuple[dict[str, int], bool]:
    if not url.lower().startswith("s3"):
        raise DatasetError(
            f"{url}: write the path of local or mounted files, or s3://bucket/prefix", url
        )
    bucket, key = _split(url)
    fixed, folder = re.split(r"[*?\[]", key)[0], f"{key.rstrip('/')}/".lstrip("/")
    sizes = bucket.sizes(fixed)
    is_literal = key == fixed or any(name.startswith(folder) for name in sizes)  # as "run[1]"
    if is_folder := is_literal and key not in sizes:
        names = [
            name
            for name in sizes
            if name.startswith(folder) and not _is_hidden(name[len(folder) :])
        ]
    elif key in sizes:
        names = [key]
    else:
        names = [name for name in sizes if _matches(name.split("/"), key.split("/"))]
    return {f"{bucket.path}/{name}": sizes[name] for name in names}, is_folder


def _matches(parts: list[str], pattern: list[str]) -> bool:
    if not parts or not pattern:
        return parts == pattern
    if pattern[0] == "**":
        return any(_matches(parts[skipped:], pattern[1:]) for skipped in range(len(parts) + 1))
    return fnmatchcase(parts[0], pattern[0]) and _matches(parts[1:], pattern[1:])


def _split(url: str) -> tuple[Bucket, str]:
    name, _, key = url.partition(":")[2].lstrip("/").partition("/")
    return _bucket(address_of(f"s3://{name}", "s3", config.read_config().storage, None, None)), key


@cache
def _bucket(address: Address) -> Bucket:
    return Bucket(address)


class _Object(io.RawIOBase):
    def __init__(self, url: str) -> None:
        (self._bucket, self._key), self._at = _split(url), 0
        self._size = self._bucket.stat(self._key).size

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self._at = offset + (0, self._at, self._size)[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        data = self._bucket.read(self._key, self._at, len(buffer)) if self._at < self._size else b""
        buffer[: len(data)] = data
        self._at += len(data)
        return len(data)


class _Buffered(io.BufferedReader):
    def read1(self, size: int = -1) -> bytes:
        """Text is read by this, which would bypass the buffer: one request for each 8 KiB."""
        return self.read(size)


@contextmanager
def opened(path: str, size: int, ahead: int = 8192) -> Iterator[IO[bytes]]:
    """The file, if it still has that size. `ahead`: the least that is asked of S3."""
    with (
        telling(path),
        _Buffered(_Object(path), ahead) if path.startswith("s3://") else open(path, "rb") as file,
    ):
        if file.seek(0, os.SEEK_END) != size:
            raise DatasetError(
                f"{path} has changed since it was registered; register the dataset again", path
            )
        file.seek(0)
        yield file


def read_stamp(path: str) -> tuple[int | str, ...]:
    """Return a file's size, followed by values that change whenever it is written."""
    with telling(path):
        if path.startswith("s3://"):
            bucket, key = _split(path)
            return bucket.read_stamp(key)
        status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


@contextmanager
def telling(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DatasetError(f"{error.filename or path}: {error.strerror or error}", path) from error
