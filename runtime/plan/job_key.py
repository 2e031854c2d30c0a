"""Find the secret with which nodes that no launcher of ours has started recognize each other.

It is `RUNTIME_JOB_KEY` if that is set, and otherwise the user's default key, a private file in the
home folder. So nodes that share a home have the same key, and nobody else has it.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from runtime.base.concurrency.threads import run_with_timeout
from runtime.errors import ConfigError
from runtime.plan.hosts import JOB_KEY_VARIABLE
from runtime.processes.private_files import create_private_file, read_private_file
from runtime.storage.caches import CACHE_LIMIT_S, refresh, wait_until_visible

SAME_KEY_ADVICE = (
    f"Nodes that share no home folder need the same {JOB_KEY_VARIABLE}: "
    "set it on all of them, to the output of one `openssl rand -hex 32`"
)

_RENEWAL_ADVICE = "remove it, and a new one is made"
_DEFAULT_KEY_PATH = "~/.runtime/job.key"
_KEY_BYTES = 32
_HOME_TIMEOUT_S = 2 * CACHE_LIMIT_S


def generate_key() -> str:
    return os.urandom(_KEY_BYTES).hex()


def is_whole_key(text: str) -> bool:
    """Return whether `text` is as long as a generated key. A part of one is easier to guess."""
    return len(text) >= 2 * _KEY_BYTES


def sign(key: str, message: bytes) -> bytes:
    """Return the HMAC of a message, in hexadecimal."""
    return hmac.new(os.fsencode(key), message, "sha256").hexdigest().encode()


def get_given_key(env: Mapping[str, str]) -> str:
    """Return the key that the user has set in the environment, or ""."""
    return env.get(JOB_KEY_VARIABLE, "").strip()


def load_default_key() -> str:
    """Return the user's default key, and create it if there is none. Raise `ConfigError`."""
    path = os.path.expanduser(_DEFAULT_KEY_PATH)
    try:
        return run_with_timeout("runtime-key", _HOME_TIMEOUT_S, _read_or_create_key, path)
    except ConfigError as error:
        problem = str(error)
    except OSError as error:
        problem = f"it cannot keep one in {path}: {error.strerror or 'the disk does not answer'}"
    raise ConfigError(f"this node has no key for the job, since {problem}. {SAME_KEY_ADVICE}")


def _read_or_create_key(path: str) -> str:
    if not os.path.isabs(path):
        raise ConfigError("its user has no home folder")
    folder = os.path.dirname(path)
    if not os.path.lexists(refresh(path)):
        # Another node may create the folder and the file at the same moment. They then exist, while
        # this node's cache of a shared file system may still say that they are missing.
        with suppress(FileExistsError):
            os.mkdir(folder, 0o700)
        wait_until_visible(os.path.dirname(folder), partial(os.lstat, folder), FileNotFoundError)
        create_private_file(path, f"{generate_key()}\n".encode())
        wait_until_visible(folder, partial(os.lstat, path), FileNotFoundError)

    try:
        key = os.fsdecode(read_private_file(path)).strip()
    except ConfigError as error:
        raise ConfigError(f"{error}; {_RENEWAL_ADVICE}") from None
    if not is_whole_key(key):
        raise ConfigError(f"{path} holds no whole key; {_RENEWAL_ADVICE}")
    return key
