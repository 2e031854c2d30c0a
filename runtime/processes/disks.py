"""Files on disks that may be full, read-only or hanging: no event loop waits for one, and no exit."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import Any, TypeVar
from zlib import crc32

from runtime.errors import ConfigError
from runtime.processes.jobdir import choose_temp_folder, make_private

T = TypeVar("T")

STUCK_S = 5.0
DEFAULT_LOGS = "~/.runtime/logs"


class _Unjoined(Executor):
    """A daemon thread for each call: Python would wait for a pool's threads at exit."""

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(fn(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - it is the result
                future.set_exception(error)

        try:
            threading.Thread(target=run, name="runtime-disk", daemon=True).start()
        except RuntimeError as error:  # the limit of processes, or the interpreter's exit
            future.set_exception(OSError(errno.EAGAIN, str(error)))
        return future


async def run_on_disk(work: Callable[..., T], *args: Any, timeout_s: float = STUCK_S) -> T:
    """`work(*args)` on a thread that nobody joins. Raises `TimeoutError`, an `OSError`, after `timeout_s` seconds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await asyncio.get_running_loop().run_in_executor(_Unjoined(), work, *args)
    raise TimeoutError(errno.ETIMEDOUT, f"the disk does not answer within {timeout_s:g} s")


def list_homes() -> list[str]:
    """Where logs and the records of jobs go: `~/.runtime`, and a temporary folder for when that takes nothing."""
    home = _home()
    temporary = choose_temp_folder(os.environ.get("TMPDIR", ""), "/tmp")
    spare = f"{temporary}/runtime-home-{os.getuid()}-{crc32(os.fsencode(home)):x}"
    return [home, spare] if os.path.isabs(home) else [spare]


def _home() -> str:
    return os.path.expanduser("~/.runtime")  # it stays so for a user without a home


async def run_in_home(work: Callable[[str], T], timeout_s: float = STUCK_S) -> T:
    """`work(home)` in the first of the `list_homes` where it succeeds. Raises `OSError` or `ConfigError`."""
    if (home := _home()).startswith("/"):
        with suppress(OSError, ConfigError):
            return await run_on_disk(work, home, timeout_s=timeout_s)
    spare = (await run_on_disk(list_homes))[-1]
    await run_on_disk(make_private, spare, timeout_s=timeout_s)
    return await run_on_disk(work, spare, timeout_s=timeout_s)


async def make_log_folder(log_dir: str, job_id: str) -> str:
    """Make the folder of a job's logs, and `latest` beside it. Raises `ConfigError`."""
    try:
        if log_dir == DEFAULT_LOGS:
            return await run_in_home(lambda home: _log_folder(f"{home}/logs", job_id))
        return await run_on_disk(_log_folder, log_dir, job_id, timeout_s=3 * STUCK_S)
    except OSError as error:
        raise ConfigError(
            f"cannot make the log directory {log_dir}/{job_id}: {error.strerror}; choose another with --log-dir"
        ) from error


def find_log_folder(folder: str) -> str:
    """Where `make_log_folder` has made `folder` on this host."""
    if not folder.startswith(DEFAULT_LOGS):
        return os.path.expanduser(folder)
    places = [home + folder.removeprefix("~/.runtime") for home in list_homes()]
    return next(filter(os.path.isdir, places), os.path.expanduser(folder))


def _log_folder(log_dir: str, job_id: str) -> str:
    folder, link = os.path.join(log_dir, job_id), os.path.join(log_dir, "latest")
    os.makedirs(folder, exist_ok=True)
    with suppress(OSError):  # a file system without links
        os.symlink(job_id, new := f"{link}.{os.urandom(4).hex()}")
        os.replace(new, link)
    return folder
