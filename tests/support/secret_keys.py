"""Search for the secret key of a job in places that must not have it."""

from __future__ import annotations

import base64
import contextlib
import stat
from pathlib import Path

from zmq.utils import z85

from runtime.transport.security import Security
from runtime.transport.zmq_transport import generate_keys

KEYS = generate_keys()


def leaks(keys: Security, pids: list[int], folders: list[Path], since: float = 0) -> list[str]:
    """Where the secret key stands that it should not, in any way of writing it.

    Of the files in `folders`, only those are read that have changed at the time `since` or later.
    """
    secret = keys.secret
    texts = (secret, secret.hex().encode(), z85.encode(secret), base64.b64encode(secret)[:40])
    everybody = 0o044
    paths = [
        (Path(f"/proc/{pid}/{name}"), 0o444) for pid in pids for name in ("cmdline", "environ")
    ]
    paths += [(path, everybody) for folder in folders for path in folder.rglob("*")]
    found = []
    for path, readers in paths:
        with contextlib.suppress(
            FileNotFoundError
        ):  # other tests write and remove files there, too
            status = path.stat()
            is_recent = status.st_ctime >= since or path.name in ("cmdline", "environ")
            if stat.S_ISREG(status.st_mode) and status.st_mode & readers and is_recent:
                text = path.read_bytes()
                found += [str(path)] if any(way in text for way in texts) else []
    return found
