"""Compare a result with the library's own, and turn the outcome of a check into a verdict."""

import logging
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from typing import Any

import torch

from runtime.errors import CheckpointError, MisuseError

RIGHT = "right"
REFUSED = "refused"
"""The runtime has raised one of its own errors, which says what it cannot do."""
LOUD = "loud"
"""The runtime, or the reader of its output, has raised another error."""
SILENT = "silent"
"""Nothing was raised, but the result differs from the library's."""
WRONG_WARNINGS = "wrong warnings"
"""The result is right, but a warning is missing or needless."""
NO_ORACLE = "no oracle"
"""The library fails without the runtime, so there is nothing to compare with."""

VERDICTS = (RIGHT, REFUSED, LOUD, SILENT, WRONG_WARNINGS, NO_ORACLE)
FAULTS = (LOUD, SILENT, WRONG_WARNINGS)


class VerdictError(Exception):
    """Ends a check with a verdict and its reason."""

    def __init__(self, verdict: str, reason: str) -> None:
        super().__init__(f"{verdict}: {reason:.400}")


def judge(check: Callable[[], None]) -> str:
    """Run a check. Return its verdict, and unless that is "right", a colon and the reason."""
    try:
        with record_warnings() as warnings:
            check()
    except VerdictError as error:
        return str(error)
    except (MisuseError, CheckpointError) as error:
        return f"{REFUSED}: {error}"
    except Exception as error:
        return f"{LOUD}: {describe_error(error)}"
    if warnings:
        return f"{WRONG_WARNINGS}: {warnings[0].getMessage()}"
    return RIGHT


def read_verdict(result: str) -> str:
    """Return the verdict in a result of `judge`, without its reason."""
    return result.partition(":")[0]


def describe_error(error: Exception) -> str:
    innermost = traceback.extract_tb(error.__traceback__)[-1]
    return f"{error!r:.300} in {innermost.name}"


@contextmanager
def ask_oracle() -> Iterator[None]:
    """Mark a block in which only the library works, so that its errors are not the runtime's."""
    try:
        yield
    except Exception as error:
        raise VerdictError(NO_ORACLE, describe_error(error)) from error


@contextmanager
def record_warnings(logger_name: str = "runtime") -> Iterator[list[logging.LogRecord]]:
    """Collect the warnings of a logger, and keep them from its parents."""
    logger = logging.getLogger(logger_name)
    handler = BufferingHandler(capacity=10_000)
    handler.setLevel(logging.WARNING)
    did_propagate = logger.propagate
    logger.propagate = False
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)
        logger.propagate = did_propagate


def flatten(value: Any, path: str = "") -> dict[str, Any]:
    """Return the leaves of nested dicts, lists and tuples by their paths."""
    if not isinstance(value, Mapping | list | tuple):
        return {path: value}
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    leaves = {}
    for key, item in items:
        leaves |= flatten(item, f"{path}[{key!r}]")
    return leaves


def list_differences(ours: Any, theirs: Any) -> list[str]:
    """Say how many leaves are missing, extra or different, with an example of each kind."""
    our_leaves = flatten(ours)
    their_leaves = flatten(theirs)
    common = [path for path in their_leaves if path in our_leaves]
    paths_by_kind = {
        "missing": [path for path in their_leaves if path not in our_leaves],
        "extra": [path for path in our_leaves if path not in their_leaves],
        "different": [
            path for path in common if not _is_same(our_leaves[path], their_leaves[path])
        ],
    }
    return [
        f"{len(paths)} {kind}, such as {paths[0]}" for kind, paths in paths_by_kind.items() if paths
    ]


def require_same(ours: Any, theirs: Any) -> None:
    differences = list_differences(ours, theirs)
    if differences:
        raise VerdictError(SILENT, "; ".join(differences))


def _is_same(ours: Any, theirs: Any) -> bool:
    if torch.is_tensor(ours) and torch.is_tensor(theirs):
        return _is_same_tensor(ours, theirs)
    if type(ours) is not type(theirs):
        return False
    # A scheduler's state may hold a function, whose repr has its address.
    return callable(ours) or repr(ours) == repr(theirs)


def _is_same_tensor(ours: torch.Tensor, theirs: torch.Tensor) -> bool:
    if (ours.dtype, ours.shape, ours.layout) != (theirs.dtype, theirs.shape, theirs.layout):
        return False
    ours = ours.to_dense()
    theirs = theirs.to_dense()
    if ours.equal(theirs):
        return True
    are_both_nan = ours.isnan() & theirs.isnan()
    return bool(((ours == theirs) | are_both_nan).all())
