"""Run the dashboard of one job: its HTTP server, and the event loop on which it asks the job.

Both have threads of their own, so nothing that they do holds up a launcher in the same process.
"""

from __future__ import annotations

import asyncio
import json
import math
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import CancelledError
from typing import Any

import msgspec

from runtime.base.concurrency.loop_thread import LoopThread
from runtime.base.concurrency.threads import start_daemon
from runtime.base.wall_clock import read_wall_clock
from runtime.dashboard import history, logs, prometheus
from runtime.dashboard.cache import CachedAnswer
from runtime.dashboard.overview import build_overview
from runtime.dashboard.reader import JobReader
from runtime.dashboard.server import HttpResponse, PageServer
from runtime.errors import Closed
from runtime.launcher.admin.admin_client import LoginPool
from runtime.status.records import JobRecord
from runtime.status.screens import to_json_data

_SHUTDOWN_POLL_S = 0.1
_OPEN_PAGE_S = 5.0
"""A page that is open asks for the overview or for the end at least this often."""
_END_WAIT_S = 3.0
"""How long a request for `end.json` is held while the job runs."""


class Dashboard:
    """Serves the page of `job` from its creation until `close`.

    A `port` of 0 takes any free port. Creating it raises `ConfigError` if the port is taken.
    """

    def __init__(self, job: JobRecord, token: str, port: int = 0) -> None:
        self._job_id = job.job_id
        self._reader = JobReader(job)
        self._logins = LoginPool()
        self._page_read_at = -math.inf
        self._job_ended = threading.Event()
        self._outcome_read = threading.Event()
        self._server = PageServer(port, token, self._fetch_document)
        self._loop_thread = LoopThread(self._keep_logins(), "runtime-dashboard")
        start_daemon("runtime-dashboard-http", lambda: self._server.serve_forever(_SHUTDOWN_POLL_S))

    @property
    def url(self) -> str:
        """Return the address of the page, which contains the token."""
        return self._server.url

    def wait_until_outcome_is_read(self) -> None:
        """Give a page that is open a moment to learn how the job has ended."""
        self._job_ended.set()
        is_page_open = time.monotonic() - self._page_read_at < _OPEN_PAGE_S
        if is_page_open and self._outcome_read.wait(_OPEN_PAGE_S):
            time.sleep(_SHUTDOWN_POLL_S)  # Give the server time to send its last response.

    def close(self) -> None:
        """Stop serving, and log out of the job's hosts."""
        self._server.shutdown()
        self._server.server_close()
        self._loop_thread.cancel()

    async def _keep_logins(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await self._logins.close()

    def _fetch_document(self, path: str, query: Mapping[str, str]) -> HttpResponse | None:
        """Build a document on the event loop, and wait for it. The server's threads call this."""
        if path == "/end.json":
            # Hold this request until the job ends (long polling). A hidden tab's timers may run
            # only once a minute, but a response wakes the tab at once.
            self._page_read_at = time.monotonic()
            self._job_ended.wait(_END_WAIT_S)
        try:
            future = self._loop_thread.submit(self._build_document(path, query))
            response: HttpResponse | None = future.result()
        except CancelledError:
            raise Closed("the dashboard was closed") from None
        return response

    async def _build_document(self, path: str, query: Mapping[str, str]) -> HttpResponse | None:
        reader = self._reader
        self._logins.use_in_this_task()
        match path:
            case "/overview.json":
                snapshot = await reader.snapshot.read()
                self._page_read_at = time.monotonic()
                answered_at = read_wall_clock() - snapshot.age_s
                return encode_answer(snapshot, lambda value: build_overview(value, answered_at))
            case "/end.json":
                has_ended = self._job_ended.is_set()
                if has_ended:
                    for cache in (reader.snapshot, reader.events, reader.curves):
                        cache.expire()
                return encode_answer(CachedAnswer(has_ended))
            case "/end-shown.json":
                # The page has fetched all that it shows of the ended job, so a launcher may exit.
                self._outcome_read.set()
                return encode_answer(CachedAnswer(True))
            case "/events.json":
                past = await reader.events.read()
                return encode_answer(past, lambda value: history.build_events(*value))
            case "/error.json":
                return encode_answer(await reader.read_error(query))
            case "/curves.json":
                return encode_answer(await reader.read_charts(query.get("worker")))
            case "/stack.json":
                return encode_answer(await reader.read_stack(query.get("worker", "")))
            case "/log.json":
                return encode_answer(await reader.read_attempt(logs.fetch_ends, query))
            case "/log-window.json":
                return encode_answer(await reader.read_attempt(logs.fetch_window, query))
            case "/log-search.json":
                return encode_answer(await reader.read_attempt(logs.fetch_match, query))
            case "/metrics":
                snapshot = await reader.snapshot.read()
                # If the job could not be asked, leave out the old values. Prometheus would store
                # them as if they were new.
                is_unknown = snapshot.value is not None and snapshot.value.status.stage == "unknown"
                current = None if snapshot.problem or is_unknown else snapshot.value
                body = prometheus.format_metrics(self._job_id, current)
                return HttpResponse(body, prometheus.CONTENT_TYPE)
        return None


def encode_answer(
    answer: CachedAnswer[Any], build_document: Callable[[Any], object] | None = None
) -> HttpResponse:
    """Return an answer as JSON for the page. NaN and the infinities become strings."""
    data = answer.value
    if data is not None and build_document is not None:
        data = build_document(data)
    envelope = {"data": data, "age_s": answer.age_s, "problem": answer.problem}
    plain_data = to_json_data(msgspec.to_builtins(envelope))
    return HttpResponse(json.dumps(plain_data, allow_nan=False).encode(), "application/json")
