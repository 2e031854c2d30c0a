"""Serve one bucket from memory, with the latency of S3 and a limited rate for each connection.

Any number of connections may run at once. The server checks neither signatures nor checksums, so
it costs little CPU time, and says nothing about correctness.
"""

from __future__ import annotations

import mmap
import re
import secrets
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

LATENCY_S = 0.03
# AWS's transfer manager plans with ten times these rates, at which two cores would be the limit.
DOWN_BYTES_PER_S = 9e6
UP_BYTES_PER_S = 4.5e6
_SLICE_BYTES = 512 << 10


def _make_etag() -> str:
    return f'"{secrets.token_hex(16)}"'


def _format_xml(**values: object) -> str:
    return "".join(f"<{name}>{escape(str(value))}</{name}>" for name, value in values.items())


@dataclass
class _Object:
    """An object or an unfinished upload. `parts` has the bytes by their part's number."""

    parts: dict[int, memoryview]
    etag: str = field(default_factory=_make_etag)
    created: float = field(default_factory=time.time)

    @property
    def size(self) -> int:
        return sum(map(len, self.parts.values()))

    def cut(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield a range of the bytes in slices."""
        for _, part in sorted(self.parts.items()):
            for offset in range(max(0, start), min(end, len(part)), _SLICE_BYTES):
                yield part[offset : min(offset + _SLICE_BYTES, end)]
            start -= len(part)
            end -= len(part)


_objects: dict[str, _Object] = {}
_uploads: dict[str, _Object] = {}


class _Pace:
    """Holds a transfer to a timetable, so that a busy machine's delays are made up for."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._due = time.monotonic()

    def spend(self, size: int) -> None:
        self._due += size / self._bytes_per_s
        time.sleep(max(0.0, self._due - time.monotonic()))


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def _serve(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        key = _parse_key(url.path)
        body = self._receive_body()
        time.sleep(LATENCY_S)
        if not key:
            self._list(query)
        elif "uploads" in query or "uploadId" in query:
            self._serve_upload(key, query, body)
        else:
            self._serve_object(key, body)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _serve

    def _receive_body(self) -> memoryview:
        size_in_chunks = self.headers.get("x-amz-decoded-content-length")
        size = int(size_in_chunks or self.headers.get("content-length", 0))
        memory = mmap.mmap(-1, max(1, size), mmap.MAP_PRIVATE)
        memory.madvise(mmap.MADV_HUGEPAGE)
        body = memoryview(memory)[:size]
        pace = _Pace(UP_BYTES_PER_S)
        if size_in_chunks is None:
            self._fill(body, pace)
            return body
        # The encoding aws-chunked has a length before each chunk, and a checksum at its end.
        filled = 0
        while length := int(self.rfile.readline().split(b";")[0], 16):
            self._fill(body[filled : filled + length], pace)
            filled += length
            self.rfile.readline()
        while self.rfile.readline().strip():
            pass
        return body

    def _fill(self, view: memoryview, pace: _Pace) -> None:
        for offset in range(0, len(view), _SLICE_BYTES):
            piece = view[offset : offset + _SLICE_BYTES]
            if self.rfile.readinto(piece) != len(piece):
                raise ConnectionError
            pace.spend(len(piece))

    def _send_head(self, status: int, size: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(size))
        self.end_headers()

    def _answer(self, root: str, content: str, status: int = 200) -> None:
        body = f"<{root}>{content}</{root}>".encode()
        self._send_head(status, len(body), {})
        if self.command != "HEAD":
            self.wfile.write(body)

    def _list(self, query: Mapping[str, str]) -> None:
        """Answer a request to the bucket itself. A listing has only one page."""
        if self.command != "GET":
            self._send_head(200, 0, {})
            return
        if "uploads" in query:
            self._answer("ListMultipartUploadsResult", "")
            return
        prefix = query.get("prefix", "")
        rows = {}
        for key, stored in sorted(_objects.copy().items()):
            if not key.startswith(prefix):
                continue
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and query.get("delimiter"):
                name = f"{prefix}{folder}/"
                rows[name] = f"<CommonPrefixes>{_format_xml(Prefix=name)}</CommonPrefixes>"
            else:
                stamp = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(stored.created))
                facts = _format_xml(Key=key, Size=stored.size, ETag=stored.etag, LastModified=stamp)
                rows[key] = f"<Contents>{facts}</Contents>"
        summary = _format_xml(KeyCount=len(rows), IsTruncated="false")
        self._answer("ListBucketResult", summary + "".join(rows.values()))

    def _serve_upload(self, key: str, query: Mapping[str, str], body: memoryview) -> None:
        upload_id = query.get("uploadId")
        if upload_id is None:
            upload_id = secrets.token_hex(8)
            _uploads[upload_id] = _Object({})
            self._answer("InitiateMultipartUploadResult", _format_xml(Key=key, UploadId=upload_id))
        elif self.command == "PUT":
            _uploads[upload_id].parts[int(query["partNumber"])] = body
            self._send_head(200, 0, {"ETag": _make_etag()})
        elif self.command == "DELETE":
            del _uploads[upload_id]
            self._send_head(204, 0, {})
        else:
            _objects[key] = _uploads.pop(upload_id)
            facts = _format_xml(Key=key, ETag=_objects[key].etag)
            self._answer("CompleteMultipartUploadResult", facts)

    def _serve_object(self, key: str, body: memoryview) -> None:
        if self.command == "DELETE":
            _objects.pop(key, None)
            self._send_head(204, 0, {})
        elif source := self.headers.get("x-amz-copy-source"):
            _objects[key] = _Object(_objects[_parse_key(source)].parts)
            self._answer("CopyObjectResult", _format_xml(ETag=_objects[key].etag))
        elif self.command == "PUT":
            _objects[key] = _Object({1: body})
            self._send_head(200, 0, {"ETag": _objects[key].etag})
        elif stored := _objects.get(key):
            self._send_object(stored)
        else:
            self._answer("Error", _format_xml(Code="NoSuchKey"), 404)

    def _send_object(self, stored: _Object) -> None:
        headers = {"ETag": stored.etag, "Last-Modified": formatdate(stored.created, usegmt=True)}
        status, start, end = 200, 0, stored.size
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", "")):
            status = 206
            start = int(wanted[1])
            end = min(end, int(wanted[2] or end) + 1)
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{stored.size}"
        self._send_head(status, end - start, headers)
        if self.command == "GET":
            pace = _Pace(DOWN_BYTES_PER_S)
            for piece in stored.cut(start, end):
                pace.spend(len(piece))
                self.wfile.write(piece)


def _parse_key(path: str) -> str:
    """Return the key in "/bucket/key"."""
    return unquote(path).lstrip("/").partition("/")[2]


class _Server(ThreadingHTTPServer):
    request_queue_size = socket.SOMAXCONN


@contextmanager
def serve() -> Iterator[str]:
    """Serve on loopback, on threads of this process, and yield the URL."""
    with _Server(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
