"""Make requests to one S3 bucket. This is the only module that imports boto3, at the first request.

boto3 finds the credentials and repeats a failed request a few times, within seconds. An outage or
throttling may last for minutes, so such requests are repeated here, by time. Only a server that has
never answered is given up sooner, since its address is probably wrong.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import logging
import os
import random
import re
import threading
import time
from functools import cache, partial
from typing import Any

from runtime.processes import lease
from runtime.storage.store import StoreAddress

log = logging.getLogger(__name__)

OUTAGE_LIMIT_S = 600.0
"""How long a request is repeated while the server is busy or down."""

_MAX_REQUEST_ATTEMPTS = 5
_MAX_POOL_CONNECTIONS = 32
_LONGEST_PAUSE_S = 20.0
_WARN_EVERY_S = 30.0
_OUTAGE_STATUSES = {429, *range(500, 600)} - {501, 505, 507}
"""Waiting is no use if the server lacks a feature, or is full."""
_CREDENTIALS_ADVICE = (
    "; each host needs credentials, unless it only reads a public bucket. "
    "`launch -x NAME` passes a variable to other hosts"
)
_ERRNO_BY_CODE = {
    **dict.fromkeys(("NoSuchKey", "NoSuchUpload", "404"), errno.ENOENT),
    **dict.fromkeys(("AccessDenied", "403"), errno.EACCES),
    # These are what servers answer to a request that uses a feature which they lack.
    **dict.fromkeys(("InvalidRequest", "InvalidArgument", "NotImplemented"), errno.ENOTSUP),
    "PreconditionFailed": errno.EEXIST,
    "ConditionalRequestConflict": errno.EAGAIN,
    "InvalidRange": errno.ERANGE,
}

_jitter_random = random.SystemRandom()
"""A generator of its own: ranks often seed `random` alike, and their draws must not change."""

_servers_that_answered: set[str] = set()
"""The URLs of the servers that have answered this process."""


class S3Client:
    """A boto3 client for one bucket that raises only `OSError`.

    Threads may share it, and so may the children of a fork.
    """

    def __init__(self, address: StoreAddress, bucket: str) -> None:
        self._address = address
        self._bucket = bucket
        self._clients_by_pid: dict[int, Any] = {}
        self._locks: dict[int, threading.Lock] = {}
        self._next_warning_time = 0.0
        # Amazon's directory buckets know no Content-MD5.
        self._sends_md5 = not bucket.endswith("--x-s3")

    def request(self, operation: str, **arguments: Any) -> Any:
        """Call a method of boto3's client for this bucket. A body must be bytes, not a stream.

        A request whose keys may have been refused is repeated once, with keys that are read anew.
        """
        return self._request(operation, arguments, may_repeat=True)

    def _request(self, operation: str, arguments: dict[str, Any], *, may_repeat: bool) -> Any:
        """Send a request, and turn boto3's errors into `OSError`."""
        from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError

        try:
            return self._retry_during_outage(operation, arguments)
        except ClientError as error:
            details = error.response.get("Error", {})
            code = details.get("Code")
            error_number = _ERRNO_BY_CODE.get(code, errno.EIO)
            # Servers have many codes for expired keys, and the answer to HEAD has none.
            status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
            if status in (400, 401, 403) and error_number != errno.ENOTSUP and may_repeat:
                self._clients_by_pid.clear()
                return self._request(operation, arguments, may_repeat=False)
            advice = _CREDENTIALS_ADVICE if error_number == errno.EACCES else ""
            failure = OSError(
                error_number, f"{code}: {details.get('Message')} ({operation}){advice}"
            )
        except NoCredentialsError:
            failure = OSError(errno.EIO, f"no AWS credentials are found here{_CREDENTIALS_ADVICE}")
        except (BotoCoreError, ValueError) as error:
            failure = OSError(errno.EIO, str(error))
        if failure.errno in (errno.EIO, errno.EACCES):
            self._clients_by_pid.clear()  # Keys that have expired may have been renewed.
        raise failure

    def upload(self, operation: str, body: bytes, **arguments: Any) -> Any:
        """Send a body with a checksum, so that the server refuses bytes that changed on the way.

        Most servers know Content-MD5. Without it, boto3 puts the body's SHA-256 into the signature.
        """
        if self._sends_md5:
            md5 = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
            try:
                return self.request(operation, Body=body, ContentMD5=md5, **arguments)
            except OSError as error:
                if error.errno != errno.ENOTSUP:
                    raise
        answer = self.request(operation, Body=body, **arguments)
        self._sends_md5 = False
        return answer

    def download(self, **arguments: Any) -> tuple[bytes, Any]:
        """Return the body of a `get_object`, and the rest of the answer."""
        from botocore.exceptions import BotoCoreError

        # boto3 does not repeat a request whose body breaks off.
        for _ in range(_MAX_REQUEST_ATTEMPTS):
            answer = self.request("get_object", **arguments)
            try:
                return answer["Body"].read(), answer
            except BotoCoreError as error:
                reason = str(error)
        raise OSError(errno.EIO, reason)

    def _retry_during_outage(self, operation: str, arguments: dict[str, Any]) -> Any:
        """Make a request, and repeat it with growing pauses while the server is busy or down."""
        from botocore.exceptions import ClientError, ConnectionError, HTTPClientError

        # Whoever sets the number of attempts gets that number.
        limit_s = 0.0 if "AWS_MAX_ATTEMPTS" in os.environ else OUTAGE_LIMIT_S
        deadline = time.monotonic() + limit_s
        pause_s = 1.0
        while True:
            client = self._connect()
            try:
                return getattr(client, operation)(Bucket=self._bucket, **arguments)
            except (ClientError, ConnectionError, HTTPClientError) as error:
                if not self._is_outage(client, error) or time.monotonic() >= deadline:
                    raise
                self._warn_of_outage(str(error), deadline)
            time.sleep(_jitter_random.uniform(pause_s / 2, pause_s))
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def _is_outage(self, client: Any, error: Exception) -> bool:
        if answer := getattr(error, "response", None):
            return answer.get("ResponseMetadata", {}).get("HTTPStatusCode") in _OUTAGE_STATUSES
        return self._address.is_known_to_exist or client.meta.endpoint_url in _servers_that_answered

    def _warn_of_outage(self, reason: str, deadline: float) -> None:
        now = time.monotonic()
        if now >= self._next_warning_time:
            self._next_warning_time = now + _WARN_EVERY_S
            log.warning(
                "%s: the server is busy or down; trying again for up to %.0f s. %s",
                self._address.path,
                deadline - now,
                reason,
            )

    def _connect(self) -> Any:
        """Return boto3's client. The child of a fork must not use its parent's connections."""
        pid = os.getpid()
        with self._locks.setdefault(pid, threading.Lock()):
            client = self._clients_by_pid.get(pid)
            if client is None:
                client = _make_boto_client(self._address)
                self._clients_by_pid[pid] = client
        return client


def _make_boto_client(address: StoreAddress) -> Any:
    """Make a boto3 client with fresh credentials, which writes only while the lease is held."""
    import boto3
    import botocore.session
    from botocore.config import Config

    retries: dict[str, Any] = {"mode": "standard"}
    if "AWS_MAX_ATTEMPTS" not in os.environ:
        retries["total_max_attempts"] = _MAX_REQUEST_ATTEMPTS
    config = Config(
        connect_timeout=min(10, address.timeout_s),
        read_timeout=address.timeout_s,
        retries=retries,
        max_pool_connections=_MAX_POOL_CONNECTIONS,
        # Many servers that are not Amazon's know none of boto3's newer checksums.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    # A new session reads the credentials anew. The description of S3 need not be parsed again.
    core = botocore.session.get_session()
    session = boto3.Session(botocore_session=core)
    core.register_component("data_loader", _make_botocore_loader())
    client = session.client(
        "s3",
        region_name=address.region or os.environ.get("AWS_REGION") or None,
        endpoint_url=address.endpoint_url or None,
        config=config,
    )
    # boto3 emits this before each attempt, so also when it repeats a request that a freeze broke.
    client.meta.events.register("before-send.s3", partial(_wait_for_lease, address.lease_path))
    if session.get_credentials() is None:
        client.meta.events.register_first("choose-signer.s3", _leave_reads_unsigned)
    url = client.meta.endpoint_url
    client.meta.events.register("after-call.s3", lambda **_: _servers_that_answered.add(url))
    return client


def _leave_reads_unsigned(event_name: str, **_: Any) -> Any:
    """Choose no signature for a read, so that a public bucket needs no credentials."""
    from botocore import UNSIGNED

    return UNSIGNED if re.search(r"\.(Get|Head|List)", event_name) else None


def _wait_for_lease(lease_path: str, request: Any, **_: Any) -> None:
    if request.method not in ("GET", "HEAD"):
        lease.wait_until_held(lease_path)


@cache
def _make_botocore_loader() -> Any:
    """Return botocore's loader of service descriptions, which caches what it has parsed."""
    import botocore.session

    return botocore.session.get_session().get_component("data_loader")
