"""Decide who may read the dashboard.

Every user of a machine can connect to its loopback address, so each request must carry a secret
token. The token is the first part of the URL's path. It is not a cookie, because browsers send the
cookies of localhost to all its ports, and so to the servers of other users.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping

from runtime.errors import ConfigError

TOKEN_VARIABLE = "RUNTIME_DASHBOARD_TOKEN"
"""The variable that fixes the token. There is no flag, because all users can read command lines."""

_TOKEN_BYTES = 24
_TOKEN_PATTERN = r"[A-Za-z0-9_-]{16,256}"
# Any port is accepted, because ssh may forward another port to ours.
_LOOPBACK_HOST_PATTERN = r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?"


def choose_token(env: Mapping[str, str]) -> str:
    """Return the token that the user has set, or else a new one. Raise `ConfigError`."""
    token = env.get(TOKEN_VARIABLE)
    if not token:
        return secrets.token_urlsafe(_TOKEN_BYTES)
    if not re.fullmatch(_TOKEN_PATTERN, token):
        raise ConfigError(
            f"{TOKEN_VARIABLE}: expected 16 to 256 letters, digits, '-' or '_'; "
            "`openssl rand -hex 24` makes such a token"
        )
    return token


def is_loopback_host(host_header: str) -> bool:
    """Return whether a request's `Host` header names this machine.

    A foreign site can make its own name resolve to 127.0.0.1. Its requests then carry that name.
    """
    return re.fullmatch(_LOOPBACK_HOST_PATTERN, host_header.lower()) is not None


def authorize_path(path: str, authorization_header: str, token: str) -> str | None:
    """Return a request's path without the token, or None if the request lacks the token.

    The token either begins the path, or is sent as a bearer token, as Prometheus does.
    """
    first_part, slash, rest = path.removeprefix("/").partition("/")
    if _is_same_secret(first_part, token):
        return slash + rest
    scheme, _, bearer_token = authorization_header.partition(" ")
    if scheme.lower() == "bearer" and _is_same_secret(bearer_token.strip(), token):
        return path
    return None


def _is_same_secret(given: str, token: str) -> bool:
    """Compare in constant time, so that the time of a refusal tells nothing about the token."""
    return secrets.compare_digest(given.encode(errors="replace"), token.encode())
