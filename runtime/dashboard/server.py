"""Serve the page's files and documents over HTTP on the loopback address, to the token's holder.

Text enters the page only through `textContent`, and Trusted Types make the browser enforce that.
"""

from __future__ import annotations

import logging
import socketserver
import sys
import threading
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib import resources
from pathlib import PurePath
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from runtime.dashboard import access
from runtime.errors import Closed, ConfigError

logger = logging.getLogger(__name__)

_LOOPBACK_ADDRESS = "127.0.0.1"
_MAX_CONNECTIONS = 64
"""The server may run in a launcher, whose threads and descriptors its clients must not use up."""
_CLIENT_TIMEOUT_S = 10.0
_CONTENT_TYPE_BY_SUFFIX = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self'",
    "img-src 'self'",
    "connect-src 'self'",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
    # With these two, the browser refuses to turn any string into HTML.
    "require-trusted-types-for 'script'",
    "trusted-types 'none'",
)
_SECURITY_HEADERS = {
    "Content-Security-Policy": "; ".join(_CONTENT_SECURITY_POLICY),
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class HttpResponse(NamedTuple):
    """The answer to one request."""

    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: HTTPStatus = HTTPStatus.OK
    headers: Mapping[str, str] = {}


DocumentSource = Callable[[str, Mapping[str, str]], HttpResponse | None]
"""A function that gets a path and its query, and returns the document there, if there is one."""


class PageServer(socketserver.ThreadingTCPServer):
    """The dashboard's HTTP server. Creating it binds the port, and may raise `ConfigError`."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = _MAX_CONNECTIONS

    def __init__(self, port: int, token: str, fetch_document: DocumentSource) -> None:
        self._token = token
        self._fetch_document = fetch_document
        self._files = _load_static_files()
        self._free_connections = threading.Semaphore(_MAX_CONNECTIONS)
        try:
            super().__init__((_LOOPBACK_ADDRESS, port), _PageRequestHandler)
        except OSError as error:
            raise ConfigError(
                f"the dashboard cannot listen at {_LOOPBACK_ADDRESS}:{port}: {error.strerror}; "
                "without --port it takes a free port"
            ) from None

    @property
    def url(self) -> str:
        """Return the address of the page, which contains the token."""
        port = self.server_address[1]
        return f"http://{_LOOPBACK_ADDRESS}:{port}/{self._token}/"

    def answer(self, target: str, host: str, authorization: str) -> HttpResponse:
        """Return the response to a request. `host` and `authorization` are two of its headers."""
        if not access.is_loopback_host(host):
            return _refuse(HTTPStatus.FORBIDDEN, "Open the dashboard at 127.0.0.1 or localhost.")
        full_path, _, query = target.partition("?")
        path = access.authorize_path(full_path, authorization, self._token)
        if path is None:
            advice = "Open the whole address that the command has printed, with its token."
            return _refuse(HTTPStatus.FORBIDDEN, advice)

        # Redirect "/TOKEN" to "/TOKEN/". Without the slash, the page's relative links would lose
        # the token.
        if not path:
            location = {"Location": f"/{self._token}/"}
            return HttpResponse(b"", status=HTTPStatus.FOUND, headers=location)
        if path in self._files:
            return self._files[path]
        try:
            document = self._fetch_document(path, dict(parse_qsl(query)))
        except Closed:
            return _refuse(HTTPStatus.SERVICE_UNAVAILABLE, "The dashboard is closing.")
        return document or _refuse(HTTPStatus.NOT_FOUND, "The dashboard has no such page.")

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a thread for a new connection, or drop it if there are too many."""
        if not self._free_connections.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # No thread could be started.
            self._free_connections.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Serve one connection, and then make room for another."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_connections.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log the error that has ended a connection, unless the client has merely gone away."""
        if not isinstance(sys.exception(), OSError):
            logger.exception("the dashboard has failed to answer a request")


class _PageRequestHandler(BaseHTTPRequestHandler):
    """Reads one request, and writes the response that `PageServer.answer` gives."""

    server: PageServer
    timeout = _CLIENT_TIMEOUT_S

    def do_GET(self) -> None:
        """Answer a GET. The base class refuses all other methods, so the page is read-only."""
        host = self.headers.get("Host", "")
        authorization = self.headers.get("Authorization", "")
        response = self.server.answer(self.path, host, authorization)
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        for name, value in {**_SECURITY_HEADERS, **response.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(response.body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the path of a request contains the token."""


def _load_static_files() -> dict[str, HttpResponse]:
    """Read all files of the page, by their paths. So no request ever names a file on disk."""
    files = {}
    for file in resources.files("runtime.dashboard").joinpath("static").iterdir():
        content_type = _CONTENT_TYPE_BY_SUFFIX.get(PurePath(file.name).suffix)
        if content_type is not None:
            files[f"/{file.name}"] = HttpResponse(file.read_bytes(), content_type)
    files["/"] = files["/index.html"]
    return files


def _refuse(status: HTTPStatus, reason: str) -> HttpResponse:
    return HttpResponse(f"{reason}\n".encode(), status=status)
