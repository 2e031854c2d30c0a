"""Where a standing coordinator listens, and the key that lets a process in."""

from __future__ import annotations

import logging
import os
import socket
import stat
from contextlib import suppress
from tempfile import NamedTemporaryFile
from urllib.parse import urlsplit

from runtime.errors import ConfigError
from runtime.transport.security import Security

logger = logging.getLogger(__name__)

PEER = "@coordinator.0"
_PORT = 50051


def parse_url(url: str) -> tuple[str, int]:
    """Raises `ConfigError`."""
    with suppress(ValueError):
        parts = urlsplit(url.strip() if "://" in url else f"tcp://{url.strip()}")
        if parts.scheme in ("tcp", "http") and parts.hostname and not parts.path.strip("/"):
            return parts.hostname, _PORT if parts.port is None else parts.port
    raise ConfigError(f"{url!r} is no address of a coordinator: write tcp://HOST:PORT")


def resolve_host(host: str) -> str:
    """Its IP address, IPv4 by preference. Raises `OSError`."""
    return str(min(socket.getaddrinfo(host, None), key=lambda found: found[0])[4][0])


def get_key_path() -> str:
    return os.path.abspath(
        os.path.expanduser(os.environ.get("COORDINATOR_KEY_FILE") or "~/.runtime/coordinator.key")
    )


def read_key() -> Security:
    """Raises `OSError`, `ConfigError`."""
    with open(get_key_path(), encoding="utf-8-sig") as file, suppress(ValueError):
        if len(pair := bytes.fromhex(file.read(1024))) == 64:
            _warn_if_exposed(os.fstat(file.fileno()).st_mode)
            return Security(pair[:32], pair[32:], frozenset([pair[:32]]))
    raise ConfigError(
        f"{get_key_path()} is not the key of a coordinator, which makes that file itself if there is none"
    )


def _warn_if_exposed(mode: int) -> None:
    # No refusal: Kubernetes mounts secrets with mode 0644, where no other user can see them.
    if mode & 0o077:
        logger.warning(
            "the coordinator's key has mode %04o, and whoever reads it can run code in the "
            "coordinator and its workers: chmod 600 %s",
            stat.S_IMODE(mode),
            get_key_path(),
        )


def read_or_create_key() -> Security:
    """As `read_key`; the file is made if there is none."""
    from runtime.transport.zmq_transport import generate_keys

    if not os.path.exists(path := get_key_path()):
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        with (
            NamedTemporaryFile("w", dir=os.path.dirname(path)) as file,
            suppress(FileExistsError),
        ):
            file.write(b"".join(generate_keys()[:2]).hex() + "\n")
            file.flush()
            os.link(file.name, path)  # whole or not at all, and never over another's key
    return read_key()
