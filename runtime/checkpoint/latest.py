"""The checkpoint that the job's master has last heard of."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, NamedTuple

from runtime.base.checks import check_int, encode_metadata
from runtime.control.client import ControlClient
from runtime.control.public import run_with_client, run_with_client_async

log = logging.getLogger(__name__)


class RecoveryInfo(NamedTuple):
    """A checkpoint. `path`: for `CheckpointManager`, or as it was told; `size` in bytes; `worker_id`: who told it."""

    step: int
    path: str
    size: int | None
    metadata: dict[str, Any]
    worker_id: str
    assignments: Mapping[str, Any] = {}


def latest_checkpoint() -> RecoveryInfo | None:
    """What any role of this job has last committed with `save`, or told with `notify_checkpoint`. None at a job's start."""
    return make_recovery_info(run_with_client(_asking({"op": "latest"}), "latest_checkpoint_async"))


async def latest_checkpoint_async() -> RecoveryInfo | None:
    """As `latest_checkpoint`."""
    return make_recovery_info(await run_with_client_async(_asking({"op": "latest"})))


def notify_checkpoint(
    step: int,
    path: str | os.PathLike[str],
    size: int | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> None:
    """Tell the job of a checkpoint that was written in another way than by `save`."""
    run_with_client(
        _asking(make_notification(step, path, size, metadata)), "notify_checkpoint_async"
    )


async def notify_checkpoint_async(
    step: int,
    path: str | os.PathLike[str],
    size: int | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> None:
    """As `notify_checkpoint`."""
    await run_with_client_async(_asking(make_notification(step, path, size, metadata)))


def make_recovery_info(found: dict[str, Any] | None) -> RecoveryInfo | None:
    return RecoveryInfo(**found | {"metadata": json.loads(found["metadata"])}) if found else None


def make_notification(
    step: int, path: str | os.PathLike[str], size: int | None, metadata: Mapping[str, Any] | None
) -> dict[str, Any]:
    if not os.fspath(path):
        log.warning("notify_checkpoint has no path: give the folder or address of the checkpoint")
    size = None if size is None else check_int("size", size, 0)
    return {
        "op": "notify",
        "step": check_int("step", step, 0),
        "path": os.fspath(path),
        "size": size,
        "metadata": encode_metadata(metadata),
    }


def _asking(message: dict[str, Any]) -> Callable[[ControlClient], Coroutine[Any, Any, Any]]:
    return lambda client: client.ask("commits", message)
