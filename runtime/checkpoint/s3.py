"""A `Store` on S3: the objects below one prefix. The only module that imports boto3, and only at the first request.

An object appears whole by itself. A large one is staged as a multipart upload, and published by completing that. There
are no locks. boto3 finds the credentials and repeats failed requests.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import chain, islice
from typing import Any

from runtime.checkpoint.lane import side_by_side
from runtime.checkpoint.store import Address, Staged, Stat

PART_BYTES = 16 << 20
_GROW_EVERY = 1000
"""S3 takes 10,000 parts at most, so their size doubles after so many."""
_AT_ONCE = 8
_ATTEMPTS = 5
_ERRNO = {
    **dict.fromkeys(("NoSuchKey", "NoSuchUpload", "404"), errno.ENOENT),
    **dict.fromkeys(("AccessDenied", "NotImplemented", "403"), errno.EACCES),
    "PreconditionFailed": errno.EEXIST,
    "ConditionalRequestConflict": errno.EAGAIN,
    "InvalidRange": errno.ERANGE,
}


class _Client:
    """Makes requests to one bucket; what boto3 raises becomes an `OSError`."""

    def __init__(self, address: Address, bucket: str) -> None:
        self._address, self._bucket = address, bucket
        self._by_process: dict[int, Any] = {}
        self._locks: dict[int, threading.Lock] = {}

    def __call__(self, request: str, **arguments: Any) -> Any:
        from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError

        try:
            return getattr(self._boto(), request)(Bucket=self._bucket, **arguments)
        except ClientError as error:
            said = error.response.get("Error", {})
            number = _ERRNO.get(said.get("Code"), errno.EIO)
            failure = OSError(number, f"{said.get('Code')}: {said.get('Message')} ({request})")
        except NoCredentialsError:
            failure = OSError(
                errno.EIO,
                "no AWS credentials are found here; `launch -x NAME` passes a variable to other hosts",
            )
        except (BotoCoreError, ValueError) as error:
            failure = OSError(errno.EIO, str(error))
        if failure.errno in (errno.EIO, errno.EACCES):
            self._by_process.clear()  # keys that have expired may have been renewed
        raise failure

    def _boto(self) -> Any:
        import boto3
        from botocore.config import Config

        address, pid = self._address, os.getpid()
        with self._locks.setdefault(pid, threading.Lock()):
            if (client := self._by_process.get(pid)) is None:
                attempts = (
                    {} if "AWS_MAX_ATTEMPTS" in os.environ else {"total_max_attempts": _ATTEMPTS}
                )
                config = Config(
                    connect_timeout=min(10, address.timeout_s),
                    read_timeout=address.timeout_s,
                    retries={"mode": "standard", **attempts},
                    max_pool_connections=4 * _AT_ONCE,
                    # Many servers that are not Amazon's know no checksum but Content-MD5.
                    request_checksum_calculation="when_required",
                    response_checksum_validation="when_required",
                )
                region = address.region or os.environ.get("AWS_REGION") or None
                client = self._by_process[pid] = boto3.Session().client(
                    "s3",
                    region_name=region,
                    endpoint_url=address.endpoint_url or None,
                    config=config,
                )
        return client


class Bucket:
    """See `Store`. `address.path` is "s3://bucket" or "s3://bucket/prefix"."""

    def __init__(self, address: Address, client: _Client | None = None) -> None:
        self.path, self._address = address.path, address
        bucket, _, self._prefix = f"{self.path}/".removeprefix("s3://").partition("/")
        self._ask = client or _Client(address, bucket)

    def below(self, name: str) -> Bucket:
        return Bucket(self._address._replace(path=f"{self.path}/{name}"), self._ask)

    def exists(self) -> bool:
        return bool(self._ask("list_objects_v2", Prefix=self._prefix, MaxKeys=1).get("Contents"))

    def names(self) -> list[str]:
        return sorted(self._listed("Contents", "Key", "", Delimiter="/"))

    def all_names(self, prefix: str) -> list[str]:
        return sorted(self.sizes(prefix))

    def sizes(self, prefix: str) -> dict[str, int]:
        return {
            name: size
            for name, size in self._listed("Contents", "Key", prefix).items()
            if not name.endswith("/")
        }

    def folders(self) -> list[str]:
        inside = chain(
            self._listed("CommonPrefixes", "Prefix", "", Delimiter="/"), self._uploads().values()
        )
        return sorted({name.partition("/")[0] for name in inside if "/" in name})

    def stat(self, name: str) -> Stat:
        # HEAD would not tell a missing object from a missing bucket.
        for found in self._ask("list_objects_v2", Prefix=self._prefix + name, MaxKeys=1).get(
            "Contents", ()
        ):
            if found["Key"] == self._prefix + name:
                return Stat(found["Size"], found["LastModified"].timestamp())
        raise FileNotFoundError(errno.ENOENT, "no such object", f"{self.path}/{name}")

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        """Ranges of a large object come side by side, all of the same version."""
        at_first = 2 * PART_BYTES if size is None else min(size, 2 * PART_BYTES)
        try:
            first, about = self._get(name, start, start + max(1, at_first))  # no range is empty
        except OSError as error:
            if error.errno == errno.ERANGE:
                return b""
            raise
        end = int(about.get("ContentRange", "/0").rpartition("/")[2])
        end = end if size is None else min(end, start + size)

        def more(at: int) -> bytes:
            return self._get(name, at, min(end, at + PART_BYTES), IfMatch=about["ETag"])[0]

        rest = side_by_side(more, range(start + len(first), end, PART_BYTES), _AT_ONCE)
        return b"".join([first[:size], *rest])

    def read_into(self, name: str, start: int, into: memoryview) -> int:
        data = self.read(name, start, len(into))
        into[: len(data)] = data
        return len(data)

    def _get(self, name: str, start: int, end: int, **condition: str) -> tuple[bytes, Any]:
        from botocore.exceptions import BotoCoreError

        for _ in range(_ATTEMPTS):  # boto3 does not repeat a body that breaks off
            about = self._ask(
                "get_object", Key=self._prefix + name, Range=f"bytes={start}-{end - 1}", **condition
            )
            try:
                return about["Body"].read(), about
            except BotoCoreError as error:
                why = str(error)
        raise OSError(errno.EIO, why)

    @contextmanager
    def staged(
        self, name: str, parts: Iterable[bytes | memoryview], size_hint: int = 0
    ) -> Iterator[Staged]:
        key, mark, bodies = self._prefix + name, {"upload": secrets.token_hex(8)}, _bodies(parts)
        head = list(islice(bodies, 2))
        if len(head) < 2:
            body = b"".join(head)
            yield Staged(("put_object", mark, {**_checked(body), "Metadata": mark}), len(body))
            return
        upload = self._ask("create_multipart_upload", Key=key, Metadata=mark)["UploadId"]

        def send(numbered: tuple[int, bytes]) -> tuple[dict[str, Any], int]:
            number, body = numbered
            sent = self._ask(
                "upload_part", Key=key, UploadId=upload, PartNumber=number, **_checked(body)
            )
            return {"PartNumber": number, "ETag": sent["ETag"]}, len(body)

        try:
            tags, sizes = zip(
                *side_by_side(send, enumerate(chain(head, bodies), 1), _AT_ONCE), strict=True
            )
            whole = {"UploadId": upload, "MultipartUpload": {"Parts": tags}}
            yield Staged(("complete_multipart_upload", mark, whole), sum(sizes))
        finally:
            with suppress(OSError):  # it is published, or left to a later sweep
                self._ask("abort_multipart_upload", Key=key, UploadId=upload)

    def publish(self, staged: Staged, name: str, *, replace: bool = True) -> None:
        request, mark, arguments = staged.handle
        try:
            self._ask(
                request,
                Key=self._prefix + name,
                **arguments,
                **({} if replace else {"IfNoneMatch": "*"}),
            )
        except (FileExistsError, FileNotFoundError, BlockingIOError) as error:
            # Either we have lost a race, or the request was repeated after its answer was lost.
            there = self._ask("head_object", Key=self._prefix + name)["Metadata"]
            if mark["upload"] not in there.values():
                raise OSError(errno.EIO if replace else errno.EEXIST, error.strerror) from None

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._ask("delete_object", Key=self._prefix + name)

    def remove_all(self) -> None:
        self.sweep(lambda name: True)
        list(side_by_side(self.remove, self.all_names(""), _AT_ONCE))

    def sweep(self, is_own: Callable[[str], bool]) -> None:
        for upload, name in self._uploads().items():
            if is_own(name):
                with suppress(FileNotFoundError):
                    self._ask("abort_multipart_upload", Key=self._prefix + name, UploadId=upload)

    def create(self) -> None:
        """A prefix need not be made."""

    def sync(self) -> None:
        """What S3 has answered is durable."""

    def locked(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _listed(self, kind: str, field: str, prefix: str, **more: str) -> dict[str, int]:
        sizes: dict[str, int] = {}
        while True:
            page = self._ask("list_objects_v2", Prefix=self._prefix + prefix, **more)
            sizes |= {
                one[field].removeprefix(self._prefix): one.get("Size", 0)
                for one in page.get(kind, ())
                if one[field] != self._prefix
            }
            if not page.get("IsTruncated"):
                return sizes
            more["ContinuationToken"] = page["NextContinuationToken"]

    def _uploads(self) -> dict[str, str]:
        """By id, the names of up to 1,000 unfinished uploads; none where we may not list them."""
        with suppress(PermissionError, FileNotFoundError):
            found = self._ask("list_multipart_uploads", Prefix=self._prefix).get("Uploads", ())
            return {
                u["UploadId"]: u["Key"][len(self._prefix) :]
                for u in found
                if u["Key"].startswith(self._prefix)
            }
        return {}


def _checked(body: bytes) -> dict[str, Any]:
    return {
        "Body": body,
        "ContentMD5": base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode(),
    }


def _bodies(parts: Iterable[bytes | memoryview]) -> Iterator[bytes]:
    """The same bytes, cut into the parts of an upload."""
    held, room, count = list[memoryview](), PART_BYTES, 0
    for given in parts:
        part = memoryview(given)
        while part:
            held.append(part[:room])
            part, room = part[room:], room - len(held[-1])
            if not room:
                yield b"".join(held)
                count += 1
                held, room = [], PART_BYTES << count // _GROW_EVERY
    if held:
        yield b"".join(held)
