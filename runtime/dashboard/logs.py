"""Turn the page's queries about a worker's logs into requests, and the answers into documents."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from runtime.base.text.columns import sanitize
from runtime.errors import MisuseError, RuntimeFault
from runtime.launcher.admin.attempt_client import ask_about_attempt
from runtime.status.log_windows import MAX_SEARCH_TEXT_LENGTH, Attempt, LogWindow
from runtime.status.messages import LogEndsRequest, LogSearchRequest, LogWindowRequest
from runtime.status.records import JobRecord, WorkerStatus

Query = Mapping[str, str]


def choose_attempt(worker: WorkerStatus, query: Query) -> Attempt:
    """Return the attempt that a query names, or else the worker's last."""
    number = _parse_number(query, "attempt")
    return Attempt(worker.role, worker.rank, worker.restart_count if number is None else number)


async def fetch_ends(job: JobRecord, attempt: Attempt, query: Query) -> dict[str, Any]:
    """Return the document `log.json`, which has the end of each log of an attempt.

    Unless the query names the attempt, a silent one gives way to the one before. A worker is often
    restarted just before its job ends.
    """
    answer = await ask_about_attempt(job, LogEndsRequest(attempt))
    logs = [build_window(window) for window in answer.windows if window.size or window.bars]
    if not logs and attempt.number and "attempt" not in query:
        earlier_attempt = attempt._replace(number=attempt.number - 1)
        with suppress(RuntimeFault):  # Its host may be the one whose loss has caused the restart.
            return await fetch_ends(job, earlier_attempt, {"attempt": str(earlier_attempt.number)})
    return {"attempt": attempt.number, "is_found": answer.is_found, "logs": logs}


async def fetch_window(job: JobRecord, attempt: Attempt, query: Query) -> dict[str, Any]:
    """Return the document `log-window.json`. The query has the arguments of `read_window`."""
    before = _parse_number(query, "before")
    after = _parse_number(query, "after")
    request = LogWindowRequest(attempt, query.get("file", ""), before, after)
    answer = await ask_about_attempt(job, request)
    if not answer.windows:
        raise MisuseError("the log has been removed")
    marked = None if before is None or after is None else (before, after)
    return build_window(answer.windows[0], marked)


async def fetch_match(job: JobRecord, attempt: Attempt, query: Query) -> Any:
    """Return the document `log-search.json`. The query has the arguments of `search`."""
    text = query.get("text", "")
    if not 0 < len(text) <= MAX_SEARCH_TEXT_LENGTH:
        raise MisuseError(f"search for 1 to {MAX_SEARCH_TEXT_LENGTH} characters")
    offset = _parse_number(query, "offset") or 0
    is_backwards = query.get("backwards") == "true"
    request = LogSearchRequest(attempt, query.get("file", ""), text, offset, is_backwards)
    result = (await ask_about_attempt(job, request)).search
    if result is None:
        raise MisuseError("the log has been removed")
    return {"size": result.size, "match": result.match, "resume_at": result.resume_at}


def build_window(window: LogWindow, marked: tuple[int, int] | None = None) -> dict[str, Any]:
    """Describe a window. With `marked`, its text comes in three parts, of which that is one."""
    data = window.data
    parts = [data]
    if marked is not None:
        start, end = (max(0, offset - window.start) for offset in marked)
        if start == end:
            # Only a place is marked, which may be within a character. Move it to its line's start.
            start = end = data.rfind(b"\n", 0, start) + 1
        parts = [data[:start], data[start:end], data[end:]]
    return {
        "file": window.name,
        "start": window.start,
        "end": window.start + len(data),
        "size": window.size,
        "parts": list(map(_clean_output, parts)),
        "bars": _clean_output(window.bars),
    }


def _clean_output(data: bytes) -> str:
    """Return output as a terminal would leave it: a redrawn line in its last state, no colours."""
    lines = data.decode(errors="backslashreplace").split("\n")
    return sanitize("\n".join(line.rstrip("\r").rpartition("\r")[2] for line in lines))


def _parse_number(query: Query, name: str) -> int | None:
    if name not in query:
        return None
    if not re.fullmatch("[0-9]{1,18}", query[name]):
        raise MisuseError(f"{name} must be a whole number, not {query[name]!r}")
    return int(query[name])
