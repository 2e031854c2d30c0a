"""The public `CheckpointManager`.

What one manager does with its store runs beside the caller, in the order in which it was asked for (`lane.py`), so a
`load` sees the saves before it. What a save runs into in the background is logged at once, and raised by the next `wait`
or found at the worker's end (`background_saves.py`).
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, Literal, ParamSpec, TypeVar

from runtime import config
from runtime.base.aio import signal_first_done
from runtime.base.checks import check_int, encode_metadata
from runtime.base.futures import SafeFuture, wait_for_all
from runtime.base.serial import SerialExecutor
from runtime.calls import context
from runtime.checkpoint import background_saves, compress, lone_shards
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.series import Series
from runtime.checkpoint.staging import SaveHandle, Stager, identify_saver, wait_for_earlier_saves
from runtime.errors import MisuseError, Timeout
from runtime.storage.backends import StorageBackend, attach_own_lease
from runtime.storage.files import FileSystem
from runtime.storage.paths import locate_series, open_store, resolve_address

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
Bytes = bytes | bytearray | memoryview
_Write = Callable[[], tuple[int, int]]
"""Does a save; gives the bytes stored and the number of steps expired."""

_IN_FLIGHT = 2
"""Saves that are written or wait to be: one more waits in `save_async`, or memory would fill up."""

_SAY_AFTER_S = 10.0


@dataclass(frozen=True)
class CheckpointStatistics:
    """What a manager has done so far. Times in seconds, sizes in bytes.

    `stored_bytes` is what went to disk (less than `saved_bytes` with compression, or where rank 0 had
    the same bytes); `last_save_s` is how long the last save took in the background.
    """

    saves: int = 0
    failed: int = 0
    in_flight: int = 0
    saved_bytes: int = 0
    stored_bytes: int = 0
    last_step: int | None = None
    last_save_s: float = 0.0
    loads: int = 0
    expired: int = 0


class CheckpointManager:
    """Saves states or bytes by step, reads them again, and keeps the last `keep_last_n` (None: all).

    `storage_path` is a folder, "s3://bucket/prefix", or a `StorageBackend`; with `backend="s3"` a plain path is a prefix in
    the bucket of `[storage]`. `name` keeps several series on one path. `compression` is for bytes: "none", "gzip", "zstd"
    or "lz4". `rank` says whose bytes are saved, and whose bytes or state are read. What is left out comes from the settings. Nothing is
    touched before the first call.

    Every `await`ed method has a plain twin, `…_sync`. Errors: `MisuseError` for arguments, `ConfigError` for a missing
    package, `FileNotFoundError` for a step that is not there, `CheckpointCorrupt` for bytes that are not those written,
    `CheckpointError` for what the storage says.
    """

    _files: ClassVar[FileSystem] = FileSystem()

    def __init__(
        self,
        storage_path: str | os.PathLike[str] | StorageBackend | None = None,
        backend: str | None = None,
        *,
        name: str | None = None,
        keep_last_n: int | Literal["config"] | None = "config",
        compression: str | None = None,
        rank: int | None = None,
        region: str | None = None,
        endpoint_url: str | None = None,
    ) -> None:
        settings = config.read_config()
        keep = settings.checkpoint.keep_last_n if keep_last_n == "config" else keep_last_n
        self._keep = None if keep is None else check_int("keep_last_n", keep, 1)
        compression = settings.checkpoint.compression if compression is None else compression
        compression = None if compression == "none" else compression
        compress.check_available(compression)
        if not isinstance(storage_path, StorageBackend):
            storage_path = StorageBackend(
                resolve_address(storage_path, backend, settings.storage, region, endpoint_url)
            )
        self._backend = storage_path
        self._address = attach_own_lease(locate_series(storage_path.address, name))
        self._path = self._address.path
        self._rank = None if rank is None else check_int("rank", rank, 0)
        self._series = Series(
            open_store(self._address, self._files),
            rank=config.own_rank() if self._rank is None else self._rank,
            compression=compression,
            keep_last_n=self._keep,
            roles=config.own_role(),
        )
        self._catalog = Catalog(self._series, self._path)
        self._handing = Stager.of(self._path)  # its shared memory lasts while a manager holds it
        self._executor = SerialExecutor(f"checkpoints in {self._path}")
        self._counted = CheckpointStatistics()
        self._saves_lone_shards = False

    def __repr__(self) -> str:
        return f"CheckpointManager({self._path!r})"

    def save(
        self,
        state: Any,
        step: int,
        *,
        metadata: Mapping[str, Any] | None = None,
        alone: bool = False,
    ) -> SaveHandle:
        """Save nested dicts and lists of tensors, DTensors, arrays, plain data, and objects that have `state_dict()`.

        Every rank of the role calls it, unless one saves `alone`. It waits for the save before, copies the state, and
        returns; another process writes it. What goes wrong there is logged, and raised once, by the handle or by `wait`.
        `metadata` is JSON, and rank 0's is kept."""
        from runtime.checkpoint.snapshot import Snapshot  # and numpy

        step, snapshot = check_int("step", step, 0), Snapshot(state)
        is_alone = alone or identify_saver().world == 1
        if is_alone and snapshot.first_partial_tensor is not None and not self._saves_lone_shards:
            self._wait_for_states()
            lone_shards.refuse_or_warn(self._catalog, snapshot.first_partial_tensor)
            self._saves_lone_shards = True

        settings = {
            "address": self._address,
            "roles": config.own_role(),
            "keep_last_n": self._keep,
            "metadata": encode_metadata(metadata),
        }
        self._handing = Stager.of(self._path)  # another one after a fork
        return self._handing.save(
            snapshot, step, settings, alone, partial(self._in_background, step, snapshot.size)
        )

    def restore(self, state: Any = None, step: int | None = None) -> Any:
        """Read a step (None: the highest) that any number of ranks saved. Without `state` it gives whole tensors on the CPU.

        With `state` it reads only the keys that this has, and gives it back: tensors and DTensors are filled in place,
        objects get `load_state_dict()`, and other values are replaced. An object's tensors
        arrive on the devices of those that its `state_dict()` shows, or else on the CPU."""
        if isinstance(state, int):
            raise MisuseError(f"restore() takes the state first: write restore(step={state})")
        if isinstance(state, str | os.PathLike):
            raise MisuseError(
                f"restore() takes a state, not the path {state}: CheckpointManager(folder) says where, and step= which"
            )
        self._wait_for_states()
        state = self._catalog.restore(state, _step_or_none(step), *self._rank_and_world())
        self._count(loads=1)
        return state

    def dcp_writer(self, step: int) -> Any:
        """A `storage_writer` for `torch.distributed.checkpoint.save` and `async_save`."""
        from runtime.checkpoint.dcp import DcpWriter

        self._wait_for_states()
        return DcpWriter(self._address, check_int("step", step, 0), self._keep, config.own_role())

    def dcp_reader(self, step: int | None = None) -> Any:
        """A `storage_reader` for `torch.distributed.checkpoint.load`. None: of the newest step."""
        from runtime.checkpoint.dcp import DcpReader

        self._wait_for_states()
        return DcpReader(
            self._catalog,
            self._catalog.find_newest_state() if step is None else check_int("step", step, 0),
            *self._rank_and_world(),
        )

    async def save_async(self, data: Bytes, step: int) -> None:
        """Save bytes as `step`. Returns once they are safe to change; they are durable soon after.

        Saves are written in the order of the calls; with two still to be written this waits for the
        first of them. A step that exists is replaced. What goes wrong later, `wait` raises; a worker that ends
        without having asked has failed.
        """
        payload, step = _checked_data(data), check_int("step", step, 0)
        while (first := self._first_of_too_many()) is not None:
            await self._until(first, None, f"the save before step {step}")
        self._in_background(step, *self._commit_of(payload, step))

    def save_sync(self, data: Bytes, step: int) -> None:
        """Save bytes as `step`. Returns when it is durable, and raises what went wrong with it."""
        self._refuse_on_loop("save_async")
        payload, step = _checked_data(data), check_int("step", step, 0)
        while (first := self._first_of_too_many()) is not None:
            wait_for_all([first])
        written = self._submit(step, *self._commit_of(payload, step))
        wait_for_all([written])
        background_saves.forget(written)
        try:
            written.result()
        finally:
            del written  # it holds the error, which holds this frame and the data

    async def load(self, step: int | None = None) -> bytes:
        """The bytes of `step`; None: of the latest good one, as `load_latest`."""
        return await self._run(self._load, _step_or_none(step))

    def load_sync(self, step: int | None = None) -> bytes:
        return self._run_sync("load", self._load, _step_or_none(step))

    async def load_latest(self) -> bytes:
        """The bytes of the newest step that is whole; damaged ones are passed over and logged."""
        return await self._run(self._load, None)

    def load_latest_sync(self) -> bytes:
        return self._run_sync("load_latest", self._load, None)

    async def load_checkpoint(self, name: str, step: int | None = None) -> bytes:
        """`load` of the series `name`."""
        return await CheckpointManager(self._backend, name=name, rank=self._rank).load(step)

    async def list_checkpoints(self) -> list[int]:
        """The complete steps, ascending, also those of earlier processes."""
        return await self._run(self._steps)

    def list_checkpoints_sync(self) -> list[int]:
        return self._run_sync("list_checkpoints", self._steps)

    async def delete(self, step: int) -> None:
        """Remove `step`. Of bytes, a rank other than 0 removes its own file only."""
        await self._run(self._catalog.delete, check_int("step", step, 0))

    def delete_sync(self, step: int) -> None:
        self._run_sync("delete", self._catalog.delete, check_int("step", step, 0))

    async def verify(self, step: int) -> bool:
        """Read all files of `step` and compare them with their digests: True when they agree (else
        `CheckpointCorrupt`), False when one was put there by hand and has none."""
        return await self._run(self._catalog.verify, check_int("step", step, 0))

    def verify_sync(self, step: int) -> bool:
        return self._run_sync("verify", self._catalog.verify, check_int("step", step, 0))

    async def wait(self, timeout: float | None = None) -> None:
        """Return when all saves so far are durable. Raises what went wrong with any in the background, once;
        `Timeout` after `timeout` seconds."""
        await self._until(self._executor.submit(_nothing), timeout, "saves to be written")
        self._raise_failures()

    def wait_sync(self, timeout: float | None = None) -> None:
        self._refuse_on_loop("wait")
        if not wait_for_all([self._executor.submit(_nothing)], timeout):
            raise self._timeout(timeout)
        self._raise_failures()

    def statistics(self) -> CheckpointStatistics:
        """Counts of saves, failures, loads and bytes, and the time of the last save."""
        return replace(
            self._counted, in_flight=len(background_saves.find_unfinished(self._executor))
        )

    # Saving, in the thread

    def _commit_of(self, payload: Bytes, step: int) -> tuple[int, _Write]:
        data = memoryview(payload if isinstance(payload, bytes) else bytes(payload))
        return len(data), partial(_commit, self._series, step, data)

    def _submit(self, step: int, size: int, write: _Write) -> SafeFuture[None]:
        written = self._executor.submit(self._save, step, size, write)
        background_saves.remember(self._executor, step, written)
        return written

    def _in_background(self, step: int, size: int, write: _Write) -> SafeFuture[None]:
        written = self._submit(step, size, write)
        written.add_done_callback(partial(_log_failure, step))
        return written

    def _first_of_too_many(self) -> SafeFuture[None] | None:
        unfinished = background_saves.find_unfinished(self._executor)
        return next(iter(unfinished)) if len(unfinished) >= _IN_FLIGHT else None

    def _save(self, step: int, size: int, write: _Write) -> None:
        begun = time.monotonic()
        try:
            stored, expired = write()
        except Exception:
            self._count(failed=1)
            raise
        self._count(saves=1, saved_bytes=size, stored_bytes=stored, expired=expired)
        took = time.monotonic() - begun
        self._counted = replace(self._counted, last_step=step, last_save_s=took)

    def _raise_failures(self) -> None:
        failures = background_saves.take_failures(self._executor)
        if not failures:
            return
        for other in failures[1:]:
            failures[0].add_note(f"and then: {other}")
        raise failures[0]

    # Loading

    def _load(self, step: int | None) -> bytes:
        data = self._catalog.load(step)
        self._count(loads=1)
        return data

    def _steps(self) -> list[int]:
        wait_for_earlier_saves(self._path)
        return self._catalog.list_steps()

    def _wait_for_states(self) -> None:
        """Until this process's last `save` is over, and those that dead trainers have left."""
        Stager.of(self._path).wait()
        wait_for_earlier_saves(self._path)

    def _rank_and_world(self) -> tuple[int, int]:
        me = identify_saver()
        return me.rank if self._rank is None else self._rank, me.world

    # From any thread, with or without a loop

    async def _run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._executor.submit(function, *args, **kwargs))

    def _run_sync(
        self, twin: str, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        self._refuse_on_loop(twin)
        return self._executor.submit(function, *args, **kwargs).result()

    async def _until(self, future: SafeFuture[None], timeout: float | None, what: str) -> None:
        """Wait until `future` is done, well or not; a caller that gives up does not cancel it."""
        done = signal_first_done(future)
        quiet = _SAY_AFTER_S if timeout is None else min(timeout, _SAY_AFTER_S)
        if await _is_set(done, quiet):
            return
        if timeout is None or timeout > quiet:
            log.info("%s: waiting for %s", self._path, what)
            if await _is_set(done, None if timeout is None else timeout - quiet):
                return
        raise self._timeout(timeout)

    def _timeout(self, timeout: float | None) -> Timeout:
        steps = map(str, background_saves.find_unfinished(self._executor).values())
        return Timeout(
            f"after {timeout:g} s, step {', '.join(steps) or '?'} is still being written to {self._path}",
            waited_s=timeout or 0.0,
        )

    def _refuse_on_loop(self, twin: str) -> None:
        node = context.get_installed()
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            return
        if node is not None and node.loop is running:
            raise MisuseError(
                f"this would block the runtime's own loop: use `await manager.{twin}(...)`"
            )

    def _count(self, **more: int) -> None:
        sums = {key: getattr(self._counted, key) + value for key, value in more.items()}
        self._counted = replace(self._counted, **sums)


class CheckpointWriter:
    """Writes bytes by name and step, for `CheckpointManager(backend).load_checkpoint`."""

    def __init__(self, backend: StorageBackend) -> None:
        self._backend = backend

    async def write_checkpoint(self, name: str, step: int, data: Bytes) -> None:
        """Returns when they are durable."""
        manager = CheckpointManager(self._backend, name=name)
        await manager.save_async(data, step)
        await manager.wait()


def _log_failure(step: int, written: Future[None]) -> None:
    if (error := written.exception()) is not None:
        log.error("checkpoint of step %d failed: %s", step, error)


def _nothing() -> None:
    """What `wait` queues behind the saves."""


async def _is_set(event: asyncio.Event, limit: float | None) -> bool:
    try:
        async with asyncio.timeout(limit):
            await event.wait()
    except TimeoutError:
        return False
    return True


def _step_or_none(step: int | None) -> int | None:
    return None if step is None else check_int("step", step, 0)


def _commit(series: Series, step: int, data: memoryview) -> tuple[int, int]:
    stored, expired = series.commit(step, data)
    return stored, len(expired)


def _checked_data(data: Bytes) -> Bytes:
    if isinstance(data, bytes | bytearray | memoryview):
        return data
    raise MisuseError(
        f"a checkpoint is bytes, bytearray or memoryview, not {type(data).__name__}: "
        "use save(state, step), or turn it into bytes first, as with `torch.save(state, buffer)` and `buffer.getvalue()`"
    )
