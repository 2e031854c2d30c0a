"""Find where a standing coordinator listens, and the key that lets a process in."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from urllib.parse import urlsplit

from runtime.errors import ConfigError
from runtime.processes.private_files import create_private_file, is_private_file
from runtime.transport.security import Security

PEER = "@coordinator.0"
"""The name of every coordinator's endpoint."""
_DEFAULT_PORT = 50051
_DEFAULT_KEY_PATH = "~/.runtime/coordinator.key"
_KEY_BYTES = 32
"""The size of the public key, and of the secret key that follows it in the file."""


def parse_url(url: str) -> tuple[str, int]:
    """Return the host and the port of a coordinator's URL, or raise `ConfigError`."""
    full_url = url.strip()
    if "://" not in full_url:
        full_url = f"tcp://{full_url}"
    with suppress(ValueError):
        parts = urlsplit(full_url)
        if parts.scheme in ("tcp", "http") and parts.hostname and not parts.path.strip("/"):
            port = _DEFAULT_PORT if parts.port is None else parts.port
            return parts.hostname, port
    raise ConfigError(f"{url!r} is no address of a coordinator: write tcp://HOST:PORT")


def resolve_host(host: str) -> str:
    """Return an IP address of a host, by preference an IPv4 one. Raise `OSError` if it has none."""
    # Each result begins with its address family, and IPv4 has the lowest number.
    *_, socket_address = min(socket.getaddrinfo(host, None), key=lambda result: result[0])
    return str(socket_address[0])


def get_key_path() -> str:
    """Return the absolute path of the key file."""
    path = os.environ.get("COORDINATOR_KEY_FILE") or _DEFAULT_KEY_PATH
    return os.path.abspath(os.path.expanduser(path))


def read_key() -> Security:
    """Read the key file. Raise `OSError` if that fails, and `ConfigError` for an unfit file."""
    path = get_key_path()
    key_pair = b""
    with open(path, encoding="utf-8-sig") as file:
        with suppress(ValueError):
            key_pair = bytes.fromhex(file.read(1024))
        if len(key_pair) != 2 * _KEY_BYTES:
            raise ConfigError(
                f"{path} is not the key of a coordinator, which makes that file itself if there is "
                "none"
            )
        _refuse_exposed_key(file.fileno(), path)
    public_key = key_pair[:_KEY_BYTES]
    secret_key = key_pair[_KEY_BYTES:]
    return Security(public_key, secret_key, frozenset([public_key]))


def read_or_create_key() -> Security:
    """Read the key file as `read_key` does, but create it first if there is none."""
    from runtime.transport.zmq_transport import generate_keys

    path = get_key_path()
    if not os.path.exists(path):
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        public_key, secret_key, *_ = generate_keys()
        key_pair = public_key + secret_key
        create_private_file(path, f"{key_pair.hex()}\n".encode())
    return read_key()


def _refuse_exposed_key(descriptor: int, path: str) -> None:
    # Accept a key on a read-only mount. Kubernetes mounts secrets so, with mode 0644, in containers
    # that have no other user.
    is_mounted_secret = os.fstatvfs(descriptor).f_flag & os.ST_RDONLY
    if not is_private_file(descriptor) and not is_mounted_secret:
        raise ConfigError(
            "other users can read the coordinator's key, and so run code in the coordinator and "
            f"its workers: chmod 600 {path}"
        )
