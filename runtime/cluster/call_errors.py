"""Turn the failures of a group's ranks in one call into one `WorkerFailureError`."""

from __future__ import annotations

from runtime.calls.group_calls.gather import is_callee_lost
from runtime.cluster import messages
from runtime.errors import Failure, RemoteError, WorkerFailureError

_MAX_CAUSES_SHOWN = 4
_MAX_LINES_SHOWN = 10
_START_METHOD_NAMES = {
    messages.LOAD_METHOD: "loading the class",
    messages.CREATE_METHOD: "the constructor",
    messages.JOIN_METHOD: "forming the process group",
}
"""What messages call the methods with which a worker is started."""


def describe_error(error: Exception) -> str:
    """Return the type and text of a worker's error, without its traceback."""
    if isinstance(error, RemoteError):
        return f"{error.type_name}: {error.message}"
    return str(error)


def build_group_error(method: str, failures: list[Failure], remark: str = "") -> WorkerFailureError:
    """Build the error of a call that has failed in some ranks. `remark` ends its first line."""
    # A death comes first, since it has probably caused what the other ranks have raised.
    failures = sorted(failures, key=lambda failure: not is_callee_lost(failure.error))
    subject = _START_METHOD_NAMES.get(method, f"{method}()")
    failed_ranks = sorted({failure.rank for failure in failures})
    ranks_text = ", ".join(map(str, failed_ranks))
    lines = [f"{subject} of {failures[0].role} failed in rank {ranks_text}{remark}"]

    first_by_cause: dict[str, Failure] = {}
    for failure in failures:
        first_by_cause.setdefault(failure.cause, failure)
    for failure in list(first_by_cause.values())[:_MAX_CAUSES_SHOWN]:
        lines.append(f"  rank {failure.rank} on {failure.host}: {failure.cause}")
        lines += [f"    | {line}" for line in failure.last_lines[-_MAX_LINES_SHOWN:]]

    error = WorkerFailureError("\n".join(lines), failures, {})
    error.__cause__ = failures[0].error
    return error
