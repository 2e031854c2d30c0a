"""Tell the job's master of a checkpoint, and ask it for the latest one."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from runtime.base.checks import check_int, encode_metadata
from runtime.base.pickles import pickle_by_public_name
from runtime.control.commits.messages import (
    GetLatestCheckpoint,
    LatestCheckpoint,
    NotifyCheckpoint,
)
from runtime.control.public import ask_async, ask_sync
from runtime.errors import MisuseError


@pickle_by_public_name
class RecoveryInfo(NamedTuple):
    """The checkpoint from which a job can recover.

    `path` is the path given to `CheckpointManager` or `notify_checkpoint`. `size` is in bytes.
    `worker_id` names the reporting worker.
    """

    step: int
    path: str
    size: int | None
    metadata: dict[str, Any]
    worker_id: str
    assignments: Mapping[str, Any] = {}


def latest_checkpoint() -> RecoveryInfo | None:
    """Return the last checkpoint that any role has saved or reported, or None."""
    latest = ask_sync(GetLatestCheckpoint(), async_name="latest_checkpoint_async")
    return make_recovery_info(latest)


async def latest_checkpoint_async() -> RecoveryInfo | None:
    """Call `latest_checkpoint` from async code."""
    return make_recovery_info(await ask_async(GetLatestCheckpoint()))


def notify_checkpoint(
    step: int,
    path: str | os.PathLike[str],
    size: int | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> None:
    """Tell `latest_checkpoint` of a checkpoint that `save` did not write."""
    ask_sync(make_notification(step, path, size, metadata), async_name="notify_checkpoint_async")


async def notify_checkpoint_async(
    step: int,
    path: str | os.PathLike[str],
    size: int | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> None:
    """Call `notify_checkpoint` from async code."""
    await ask_async(make_notification(step, path, size, metadata))


def make_recovery_info(latest: LatestCheckpoint | None) -> RecoveryInfo | None:
    """Convert the master's answer to the form that users get."""
    if latest is None:
        return None
    metadata = json.loads(latest.metadata)
    return RecoveryInfo(latest.step, latest.path, latest.size, metadata, latest.worker_id)


def make_notification(
    step: int,
    path: str | os.PathLike[str],
    size: int | None,
    metadata: Mapping[str, Any] | None,
    worker_id: str | None = None,
) -> NotifyCheckpoint:
    """Check the arguments of `notify_checkpoint`, and build the request to the master.

    Without `worker_id`, the request names the calling worker.
    """
    path = os.fspath(path)
    if not path:
        raise MisuseError("notify_checkpoint has no path: give the checkpoint's folder or address")
    if size is not None:
        size = check_int("size", size, 0)
    step = check_int("step", step, 0)
    return NotifyCheckpoint(step, path, size, encode_metadata(metadata), worker_id)
