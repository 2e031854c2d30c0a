"""Bytes by name, for users: the async form of the stores that checkpoints stand on."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from runtime import config
from runtime.base.checks import whole
from runtime.calls import context
from runtime.errors import CheckpointError, MisuseError
from runtime.processes import lease
from runtime.storage.paths import open_store, resolve_address, resolve_folder
from runtime.storage.store import TEMPORARY, Stat, Store, StoreAddress, put

T = TypeVar("T")


class StorageBackend:
    """What `LocalBackend` and `S3Backend` can do. Names are relative paths with `/`.

    The calls run in threads. They raise `FileNotFoundError` for a name that is not there, `MisuseError` for one that
    leads outside, and `CheckpointError` for what the storage says.
    """

    def __init__(self, address: StoreAddress) -> None:
        self.address = address
        self._store = open_store(attach_own_lease(address))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.address.path!r})"

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        """`size` bytes from `start` on, or as many as there are."""
        start, size = whole("start", start, 0), None if size is None else whole("size", size, 0)
        return await self._at(name, lambda store, last: store.read(last, start, size))

    async def write(self, name: str, data: bytes) -> None:
        """Returns when the bytes are durable. Readers see the old ones or the new ones."""
        await self._at(name, partial(_write, _viewed(data), True))

    async def write_if_absent(self, name: str, data: bytes) -> bool:
        """False if the name is taken. Of several callers one wins, if the S3 server heeds `If-None-Match`."""
        return await self._at(name, partial(_write, _viewed(data), False))

    async def exists(self, name: str) -> bool:
        """Whether there are bytes of that name."""
        try:
            await self.stat(name)
        except FileNotFoundError:
            return False
        return True

    async def stat(self, name: str) -> Stat:
        """`size` in bytes, and `modified_s` in seconds since 1970."""
        return await self._at(name, lambda store, last: store.stat(last))

    async def delete(self, name: str) -> None:
        """Remove the bytes of that name."""
        await self._at(name, _delete)

    async def list(self, prefix: str = "") -> list[str]:
        """The names that begin with `prefix`, sorted."""
        return await self._run(prefix, partial(self._store.list_files_recursively, prefix))

    async def _at(self, name: str, work: Callable[[Store, str], T]) -> T:
        folder, _, last = name.rpartition("/")
        if {"", ".", ".."} & set(name.split("/")) or "\0" in name or TEMPORARY.fullmatch(last):
            raise MisuseError(
                f"{name!r} is no name in {self.address.path}: allowed are relative paths such as "
                "'run-1/checkpoint-5.ckpt', without '.' and '..'"
            )
        return await self._run(
            name, partial(work, self._store.open_subfolder(folder) if folder else self._store, last)
        )

    async def _run(self, name: str, work: Callable[[], T]) -> T:
        try:
            return await asyncio.to_thread(work)
        except FileNotFoundError as error:
            raise FileNotFoundError(
                error.errno, error.strerror, f"{self.address.path}/{name}"
            ) from None
        except OSError as error:
            raise CheckpointError(
                f"{self.address.path}/{name}: {error.strerror or error}"
            ) from error


class LocalBackend(StorageBackend):
    """Files below a directory, local or mounted."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        super().__init__(StoreAddress(resolve_folder(directory)))


class S3Backend(StorageBackend):
    """Objects in a bucket, or below "bucket/prefix". What is left out comes from `[storage]`, then from boto3."""

    def __init__(
        self, bucket: str, region: str | None = None, endpoint_url: str | None = None
    ) -> None:
        url = bucket if ":/" in bucket else f"s3://{bucket}"
        super().__init__(
            resolve_address(url, "s3", config.read_config().storage, region, endpoint_url)
        )


def attach_own_lease(address: StoreAddress) -> StoreAddress:
    """Tie an address to the lease of this worker's host."""
    spec = context.get_identity()
    # A program that drives a job may outlive it, and has no successor.
    if spec is None or spec.info.role not in spec.job.roles:
        return address._replace(lease_path="")
    job_dir = os.path.dirname(spec.address.removeprefix("ipc://"))
    return address._replace(lease_path=lease.locate(job_dir))


def _viewed(data: bytes) -> memoryview:
    if not isinstance(data, bytes | bytearray | memoryview):
        raise MisuseError(f"bytes can be written, not {type(data).__name__}")
    return memoryview(data).cast("B")


def _write(data: memoryview, replace: bool, store: Store, name: str) -> bool:
    store.create()
    store.sweep(lambda _: False)
    try:
        put(store, name, [data], replace=replace)
    except FileExistsError:
        return False
    return True


def _delete(store: Store, name: str) -> None:
    store.stat(name)
    store.remove(name)
    store.sync()
