"""List the failures of all of a job's attempts, and fetch their tracebacks.

A traceback comes from the attempt's own folder, where it is whole and stays for good. The event log
only says which attempts have failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from runtime.base.text.columns import sanitize
from runtime.control.failures import Death
from runtime.errors import RuntimeFault
from runtime.job import parse_actor_name
from runtime.launcher.admin.attempt_client import ask_about_attempt
from runtime.status.history.event_log import JobEvent
from runtime.status.log_windows import Attempt
from runtime.status.messages import ErrorRequest
from runtime.status.records import JobRecord
from runtime.status.report import describe_cause

_MAX_UNFOLDED = 3
"""So many failures come with their tracebacks. The page asks for any other when it is unfolded."""


class FailureRow(NamedTuple):
    """One failed attempt of a worker."""

    worker: str
    attempt: int
    at: float
    text: str
    error: dict[str, Any] | None = None
    """The document `error.json`, if it has been fetched."""


def list_failures(events: Sequence[JobEvent], final: Sequence[Death]) -> list[FailureRow]:
    """Return each failed attempt once, with the oldest first. `final` have ended the job."""
    failures: dict[tuple[str, int], FailureRow] = {}
    # A restart names its cause too. That covers the workers of a lost host, and the early deaths
    # that a long event log has dropped.
    for kind in ("restart", "death"):
        for event in events:
            if event.kind == kind and event.worker:
                key = (event.worker, event.incarnation or 0)
                failures[key] = FailureRow(*key, event.at, event.text)
    last_event_at = events[-1].at if events else 0.0
    for death in final:
        key = (death.name, death.incarnation)
        text = f"{death.name} has failed: {describe_cause(death)}"
        failures.setdefault(key, FailureRow(*key, death.at or last_event_at, text))
    return sorted(failures.values(), key=lambda failure: failure.at)


class ErrorReader:
    """Fetches the tracebacks of one job."""

    def __init__(self) -> None:
        self.final: Sequence[Death] = ()
        """The failures that have ended the job. Its outcome has their tracebacks, too."""
        self._tracebacks: dict[tuple[str, int], dict[str, Any]] = {}
        """Those of the unfolded failures, which need not be fetched again."""

    async def add_errors(self, job: JobRecord, failures: Sequence[FailureRow]) -> list[FailureRow]:
        """Return the failures, with errors for the first failure of each of the last attempts."""
        causes: dict[tuple[str, int], FailureRow] = {}
        for failure in failures:
            causes.setdefault((parse_actor_name(failure.worker).role, failure.attempt), failure)
        keys = [(failure.worker, failure.attempt) for failure in causes.values()]
        keys += [(death.name, death.incarnation) for death in self.final[:1]]
        errors = {}

        async def fetch(worker: str, number: int) -> None:
            with suppress(RuntimeFault):  # The page asks again, and then shows the reason.
                known = self._tracebacks.get((worker, number))
                errors[worker, number] = known or await self.fetch_error(job, worker, number)

        unfolded = list(dict.fromkeys(reversed(keys)))[:_MAX_UNFOLDED]
        await asyncio.gather(*(fetch(*key) for key in unfolded))
        self._tracebacks = {key: error for key, error in errors.items() if not error["note"]}
        return [each._replace(error=errors.get((each.worker, each.attempt))) for each in failures]

    async def fetch_error(self, job: JobRecord, worker: str, number: int) -> dict[str, Any]:
        """Return the document `error.json`: a failure's traceback, or a note and the last lines."""
        traceback = ""
        for death in self.final:
            if (death.name, death.incarnation) == (worker, number):
                traceback = (death.error or death.exit_trace).get("traceback", "")
        role, rank = parse_actor_name(worker)
        try:
            error = (await ask_about_attempt(job, ErrorRequest(Attempt(role, rank, number)))).error
        except RuntimeFault:
            if not traceback:
                raise
            error = None

        if error is not None and error.is_traceback:
            return {"text": sanitize(error.text), "note": ""}
        if traceback:
            return {"text": sanitize(traceback), "note": ""}
        if error is None:
            return {"text": "", "note": "The files of this attempt were not found."}
        note = "The worker's standard error "
        note += "ends with these lines." if error.text else "is empty."
        return {"text": sanitize(error.text), "note": note}
