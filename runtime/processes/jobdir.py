"""The private folder of a job's sockets on a host."""

from __future__ import annotations

import errno
import os
import shutil
import socket
from collections.abc import Mapping
from contextlib import suppress

from runtime.errors import ConfigError

ADDRESS_LIMIT = 107
_LONGEST_NAME = 24
_OLD_S = 600.0


def choose_job_dir(token: str, env: Mapping[str, str]) -> str:
    """Where a job's sockets are to be: short, since the path of a unix socket has at most 107 bytes.

    `$XDG_RUNTIME_DIR` where it is set, usable and short enough, else runtime-<uid> in /tmp or, where that is
    read-only, in `$TMPDIR`.
    """
    base = env.get("XDG_RUNTIME_DIR", "")
    fits = len(base) + len(f"/runtime-{token}/") + _LONGEST_NAME <= ADDRESS_LIMIT
    if base and fits and os.path.isabs(base) and os.access(base, os.W_OK | os.X_OK):
        return os.path.join(base, f"runtime-{token}")
    own, tmpdir = f"/runtime-{os.getuid()}/{token}", env.get("TMPDIR", "")
    fits = len(tmpdir + own) + _LONGEST_NAME < ADDRESS_LIMIT
    return choose_temp_folder("/tmp", tmpdir if fits else "") + own


def choose_temp_folder(*wished: str) -> str:
    """The first of these that can be written to, else /dev/shm."""
    usable = (path for path in wished if os.path.isabs(path) and os.access(path, os.W_OK | os.X_OK))
    return next(usable, "/dev/shm").rstrip("/")


def make_private(path: str) -> None:
    """Make a private folder in a shared one, as /tmp. Raises `OSError`, and `ConfigError` if it is not ours alone."""
    os.makedirs(path, mode=0o700, exist_ok=True)
    found = os.lstat(path)
    if found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise ConfigError(
            f"{path} is not a private folder of ours (owner {found.st_uid}, mode "
            f"{found.st_mode & 0o777:o}); remove it, or set XDG_RUNTIME_DIR and TMPDIR"
        )


def locate_spec_file(job_dir: str, local_rank: int) -> str:
    """Where an embedded rank finds its `WorkerSpec`, pickled. It removes the file."""
    return os.path.join(job_dir, f"{local_rank}.spec")


def locate_admin_socket(job_dir: str) -> str:
    """Where the agent answers commands and programs of its user."""
    return f"{job_dir}/door"


def locate_saves_socket(job_dir: str) -> str:
    """Where the agent takes over the states that workers save."""
    return f"{job_dir}/saves"


def locate_arena_socket(job_dir: str) -> str:
    """Return where adopted ranks get the table of their host's shared memory."""
    return f"{job_dir}/arena"


def locate_stop_note(address: str) -> str:
    """Of the worker that listens at `address`: a link whose target is the `time.monotonic()` at which it is killed, and
    the exit code of the job (0: none yet)."""
    return address.removeprefix("ipc://") + ".stop"


def make_job_dir(path: str) -> None:
    """Make the job's private folder. Raises `ConfigError` when it is not, or cannot be, ours alone."""
    above = os.path.dirname(path)
    shared = os.path.basename(above) == f"runtime-{os.getuid()}"
    try:
        if shared:
            make_private(above)
        os.mkdir(path, 0o700)
        if shared:
            _sweep(above, os.stat(path).st_mtime)
    except OSError as error:
        raise ConfigError(f"cannot make the job's folder {path}: {error.strerror}") from error


def _sweep(above: str, now: float) -> None:
    """Remove what jobs have left here whose host lost its power: old folders in which nobody listens."""
    for folder in os.scandir(above):
        with suppress(OSError):  # its job ends just now
            if now - folder.stat().st_mtime > _OLD_S and not any(map(_listens, _inside(folder))):
                shutil.rmtree(folder, ignore_errors=True)


def _inside(folder: os.DirEntry[str]) -> list[str]:
    return [os.path.join(folder, name) for name in os.listdir(folder)]


def _listens(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as asking:
        asking.setblocking(False)
        return asking.connect_ex(path) != errno.ECONNREFUSED


def remove_job_dir(path: str) -> None:
    """Remove the job's folder, and the one above if that was made for it and is empty now."""
    shutil.rmtree(path, ignore_errors=True)
    above = os.path.dirname(path)
    if os.path.basename(above) == f"runtime-{os.getuid()}":
        try:
            os.rmdir(above)
        except OSError:  # other jobs have folders there
            pass
