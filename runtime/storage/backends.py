"""Give users an async interface to a store: bytes that are read and written by name."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from runtime import config
from runtime.base.checks import check_int
from runtime.base.pickles import pickle_by_public_name
from runtime.calls import context
from runtime.errors import CheckpointError, MisuseError
from runtime.processes import lease
from runtime.processes.jobdir import locate_job_dir
from runtime.storage.folder import TEMPORARY_NAME
from runtime.storage.paths import open_store, resolve_address, resolve_folder
from runtime.storage.store import Stat, Store, StoreAddress, put


@pickle_by_public_name
class StorageBackend:
    """The base class of `LocalBackend` and `S3Backend`.

    A backend's file names are relative paths with `/`. A backend's methods raise
    `FileNotFoundError` for a missing name, `MisuseError` for a name outside the root, and
    `CheckpointError` if the storage fails.
    """

    def __init__(self, address: StoreAddress) -> None:
        self.address = address
        self._store = open_store(attach_own_lease(address))

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_store"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Open the store anew with this job's lease, the right of this host to change checkpoints. A
        # pickle of an earlier version contains a store with another job's lease.
        vars(self).update(state)
        self._store = open_store(attach_own_lease(self.address))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.address.path!r})"

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        """Read up to `size` bytes from the offset `start`."""
        start = check_int("start", start, 0)
        if size is not None:
            size = check_int("size", size, 0)
        return await self._run_on_file(name, lambda store, file: store.read(file, start, size))

    async def write(self, name: str, data: bytes) -> None:
        """Write a file atomically, and return when it is durable."""
        await self._run_on_file(name, partial(_write_file, data=_view_as_bytes(data), replace=True))

    async def write_if_absent(self, name: str, data: bytes) -> bool:
        """Write a file atomically unless it exists, and return whether it was written.

        On S3, `write_if_absent` needs a server that supports `If-None-Match`.
        """
        write = partial(_write_file, data=_view_as_bytes(data), replace=False)
        return await self._run_on_file(name, write)

    async def exists(self, name: str) -> bool:
        """Return whether the file exists."""
        try:
            await self.stat(name)
        except FileNotFoundError:
            return False
        return True

    async def stat(self, name: str) -> Stat:
        """Return the `size` in bytes, and `modified_s` in seconds since 1970."""
        return await self._run_on_file(name, lambda store, file: store.stat(file))

    async def delete(self, name: str) -> None:
        """Remove the file."""
        await self._run_on_file(name, _delete_file)

    async def list(self, prefix: str = "") -> list[str]:
        """Return the sorted names that begin with `prefix`."""
        return await self._run_in_thread(
            prefix, partial(self._store.list_files_recursively, prefix)
        )

    async def _run_on_file[T](self, name: str, work: Callable[[Store, str], T]) -> T:
        """Check `name`, and call `work` in a thread with its folder and its last segment."""
        folder, _, file = name.rpartition("/")
        has_bad_segment = any(segment in ("", ".", "..") for segment in name.split("/"))
        if has_bad_segment or "\0" in name or TEMPORARY_NAME.fullmatch(file):
            raise MisuseError(
                f"{name!r} is no name in {self.address.path}: use relative paths such as "
                "'run-1/checkpoint-5.ckpt', without '.' and '..'"
            )
        store = self._store.open_subfolder(folder) if folder else self._store
        return await self._run_in_thread(name, partial(work, store, file))

    async def _run_in_thread[T](self, name: str, work: Callable[[], T]) -> T:
        """Call `work` in a thread, and name the whole path in its errors."""
        path = f"{self.address.path}/{name}"
        try:
            return await asyncio.to_thread(work)
        except FileNotFoundError as error:
            raise FileNotFoundError(error.errno, error.strerror, path) from None
        except OSError as error:
            raise CheckpointError(f"{path}: {error.strerror or error}") from error


@pickle_by_public_name
class LocalBackend(StorageBackend):
    """A backend for a local or mounted directory."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        super().__init__(StoreAddress(resolve_folder(directory)))


@pickle_by_public_name
class S3Backend(StorageBackend):
    """A backend for the objects in a bucket, or below "bucket/prefix".

    Omitted arguments come from the settings in `[storage]`, and then from boto3. An S3 request is
    retried for 10 minutes while the server is busy or down, unless it has never answered or
    `AWS_MAX_ATTEMPTS` is set. The S3 server need not support `Content-MD5`. Checkpoints need no
    conditional writes, but `map_to_files` and `write_if_absent` do. Google Cloud Storage ignores
    the conditions, so there those two may replace an object, and so may a late request from a lost
    host.

    **Permissions.** The bucket must exist, and the credentials must allow `GetObject`, `PutObject`,
    `DeleteObject` and `ListBucket`. Cleaning up abandoned uploads needs
    `ListBucketMultipartUploads` and `AbortMultipartUpload`. SSE-KMS needs `kms:GenerateDataKey` and
    `kms:Decrypt`. Reading a public bucket needs no credentials. If a bucket's policy demands
    headers, set `upload_args` in `[storage]`. Even a running upload picks up new keys from boto3's
    credentials file.

    **Speed.** Assume 45 MB/s for each of a rank's `[storage] connections`, and 4 CPU seconds for
    each GB. Plain HTTP costs more CPU time than HTTPS. Each save also makes one small request for
    every checkpoint that is kept.

    **Checksums.** Uploads to Amazon use CRC32. Uploads to other S3 servers use MD5, which is five
    times slower to compute. If your server checks CRC32, as MinIO does, set
    `upload_args = "ChecksumAlgorithm=CRC32"`. With `ChecksumAlgorithm=CRC32`, a server that ignores
    CRC32 verifies no upload. Checksums other than CRC32 are sent in addition to MD5, and may need
    `botocore[crt]`.
    """

    def __init__(
        self, bucket: str, region: str | None = None, endpoint_url: str | None = None
    ) -> None:
        url = bucket if ":/" in bucket else f"s3://{bucket}"
        super().__init__(
            resolve_address(url, "s3", config.read_config().storage, region, endpoint_url)
        )


def attach_own_lease(address: StoreAddress) -> StoreAddress:
    """Return the address with this host's lease, so that writes wait until the lease is held."""
    spec = context.get_identity()
    # Only a job's workers need the lease, which keeps a worker on a lost host from overwriting the
    # files of its replacement. A driver program is never replaced, and may outlive its job.
    if spec is None or spec.info.role not in spec.job.roles:
        return address._replace(lease_path="")
    return address._replace(lease_path=lease.locate(locate_job_dir(spec.address)))


def _view_as_bytes(data: bytes) -> memoryview:
    if not isinstance(data, bytes | bytearray | memoryview):
        raise MisuseError(f"bytes can be written, not {type(data).__name__}")
    return memoryview(data).cast("B")


def _write_file(store: Store, name: str, *, data: memoryview, replace: bool) -> bool:
    """Write a file. Return False if its name is taken and may not be replaced."""
    store.create()
    store.sweep(lambda _: False)
    try:
        put(store, name, [data], replace=replace)
    except FileExistsError:
        return False
    return True


def _delete_file(store: Store, name: str) -> None:
    store.stat(name)  # Unlike `remove`, this raises `FileNotFoundError`.
    store.remove(name)
    store.sync()
