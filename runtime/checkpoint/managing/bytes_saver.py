"""Save bytes for a `CheckpointManager`, on its background thread. `series.py` writes the files."""

from __future__ import annotations

from functools import partial

from runtime.base.checks import check_int
from runtime.base.user_program import background_saves
from runtime.checkpoint import agreement, claims
from runtime.checkpoint.managing import runs
from runtime.checkpoint.managing.folder import CheckpointFolder
from runtime.checkpoint.save.failed_collectives import refuse_after_failed_collective
from runtime.checkpoint.save.save_queue import WriteFunction
from runtime.checkpoint.save.staging import SaveResult
from runtime.errors import MisuseError

Bytes = bytes | bytearray | memoryview


async def save_in_background(folder: CheckpointFolder, data: Bytes | str, step: int) -> None:
    """Queue the save of `data`, as soon as the queue has room."""
    data = _check_bytes(data)
    step = check_int("step", step, 0)
    saves = folder.saves
    while (blocking_save := saves.find_blocking_save()) is not None:
        await saves.wait_until_done(blocking_save, None)
    saves.raise_if_saves_keep_failing()
    size, write = _prepare_write(folder, data, step)
    saves.submit_and_log_failure(step, size, write)


def save_and_wait(folder: CheckpointFolder, data: Bytes, step: int) -> None:
    """Save `data`, and block until it is durable."""
    _check_bytes(data)
    step = check_int("step", step, 0)
    saves = folder.saves
    while (blocking_save := saves.find_blocking_save()) is not None:
        saves.block_until_done(blocking_save)
    # Pass the copy of the bytes on without binding it to a local variable. Otherwise the traceback
    # of an error would keep the copy alive.
    written = saves.submit(step, *_prepare_write(folder, data, step))
    saves.block_until_done(written)
    background_saves.forget(written)
    try:
        written.result()
    finally:
        # Break a reference cycle: the future holds the error, whose traceback holds this frame and
        # with it the data.
        del written


def _check_bytes(data: object) -> Bytes:
    if not isinstance(data, Bytes):
        raise MisuseError(
            f"a checkpoint is bytes, bytearray or memoryview, not {type(data).__name__}: "
            "use save(state, step), or turn it into bytes first, "
            "as with `torch.save(state, buffer)` and `buffer.getvalue()`"
        )
    return data


def _check_folder(folder: CheckpointFolder, step: int) -> None:
    """Raise `MisuseError` if the folder is another role's, or has the bytes of an earlier run."""
    folder.claim_for_role()
    if not runs.continues_run(folder.path, step):
        # Look only at this rank's files. Ranks do not wait for each other, so those of rank 0 may
        # be of this very run.
        own_steps = folder.series.list_own_steps(step)
        runs.refuse_earlier_run(folder.store, step, own_steps, "load_latest()")
    folder.may_save_bytes = True


def _prepare_write(folder: CheckpointFolder, data: Bytes, step: int) -> tuple[int, WriteFunction]:
    """Copy `data` if it is mutable. Return its size, and the function that saves it."""
    refuse_after_failed_collective()
    frozen = data if isinstance(data, bytes) else bytes(data)
    return len(frozen), partial(_write, folder, step, memoryview(frozen))


def _write(folder: CheckpointFolder, step: int, data: memoryview) -> SaveResult:
    claims.claim_folder(folder.store)
    if not folder.may_save_bytes:
        _check_folder(folder, step)
    runs.note_resume_folders(folder.store, step)
    runs.note_save(folder.path, step)
    agreement.note_save(folder.path, step)
    result = folder.series.commit(step, data)
    return SaveResult(result.stored_bytes, len(result.expired))
