"""Give a host copy's memory back: after its last reader, and when a checkpoint needs it."""

from __future__ import annotations

import os
import time

from runtime.base.concurrency.threads import start_daemon
from runtime.calls import context
from runtime.processes.jobdir import locate_job_dir
from runtime.transport import staging
from runtime.weights.receive.host_copy.shared_file import SharedFile, open_shared_files
from runtime.weights.receive.host_copy.writing import IN_USE_BYTE, LACK_BYTE

LASTING_SUFFIX = "-lasting"
"""Ends the key of a copy that is never freed, since changes are applied to it."""

_BLOCKING_S = 0.2
"""How long the last reader waits for the kernel, which takes seconds to free a large model."""
_GIVE_WAY_TIMEOUT_S = 30.0
"""How long a checkpoint waits for the updates that are using a copy."""
_POLL_INTERVAL_S = 0.02


def free_unless_lacked(file: SharedFile, publication: int) -> None:
    """Free a copy unless another of its receivers lacks `publication`."""
    if os.fstat(file.descriptor).st_size and not file.measure_lock(LACK_BYTE + publication):
        freeing = start_daemon("runtime-weights-cleanup", _free_unless_in_use, file.reopen())
        freeing.join(_BLOCKING_S)


def _free_unless_in_use(opening: SharedFile) -> bool:
    """Empty the file unless an attempt uses it, close `opening`, and return whether it is empty."""
    try:
        is_unused = opening.try_lock(IN_USE_BYTE)
        if is_unused:
            os.ftruncate(opening.descriptor, 0)
        return is_unused
    finally:
        opening.close()


def _free_one_copy(missing_bytes: int, taker: object) -> bool:
    """Free a copy of any receivers of this host. Those that lack its version fetch that anew."""
    if context.get_installed() is None:
        return False
    ends_at = time.monotonic() + _GIVE_WAY_TIMEOUT_S
    for key, file in open_shared_files(locate_job_dir(context.require_identity().address)).items():
        if key.endswith(LASTING_SUFFIX) or not os.fstat(file.descriptor).st_blocks:
            continue
        while time.monotonic() < ends_at:
            if _free_unless_in_use(file.reopen()):
                return True
            time.sleep(_POLL_INTERVAL_S)
    return False


# Free a host copy before any copy of a checkpoint, since losing it costs only a transfer.
staging.releasers.insert(0, _free_one_copy)
