"""Tell user code where the job's servers listen now: `server_url` and `server_urls`."""

from __future__ import annotations

import os

from runtime.base.checks import check_int
from runtime.control.membership.messages import GetServerUrls
from runtime.control.public import ask_async, ask_sync
from runtime.errors import MisuseError
from runtime.job.servers import bypass_proxy


def server_url(role: str, rank: int = 0, *, timeout: float | None = None) -> str:
    """Wait for a server's worker, and return its URL.

    A server's URL has no path, as in "http://10.0.0.2:20417". `server_url` keeps waiting while the
    server restarts. Raise `Timeout`, `PeerLostError` if the server will not return, or
    `MisuseError` for a role without `ready`.

    A restarted server gets a new URL only if its host was lost, or another process has taken its
    port. Roles whose `entry` or `env` uses `$RUNTIME_URL_<ROLE>` restart when the URL changes.
    Other clients must call `server_url` again for the new URL.
    """
    query = _build_query(role, check_int("rank", rank, 0))
    (url,) = _make_reachable(ask_sync(query, timeout, async_name="server_url_async"))
    return url


async def server_url_async(role: str, rank: int = 0, *, timeout: float | None = None) -> str:
    """Wait for a server's URL in async code."""
    query = _build_query(role, check_int("rank", rank, 0))
    (url,) = _make_reachable(await ask_async(query, timeout))
    return url


def server_urls(role: str, *, timeout: float | None = None) -> list[str]:
    """Wait for a server's workers, and return their URLs.

    The URLs are in rank order, without the missing workers of a role with `min_total`. Errors are
    as in `server_url`.
    """
    return _make_reachable(ask_sync(_build_query(role), timeout, async_name="server_urls_async"))


async def server_urls_async(role: str, *, timeout: float | None = None) -> list[str]:
    """Wait for a server's URLs in async code."""
    return _make_reachable(await ask_async(_build_query(role), timeout))


def _make_reachable(urls: list[str]) -> list[str]:
    """Return `urls`, whose servers may be newer than this process's `no_proxy`."""
    bypass_proxy(os.environ, urls)
    return urls


def _build_query(role: str, rank: int | None = None) -> GetServerUrls:
    if not isinstance(role, str):
        raise MisuseError(f"role={role!r:.60}: give the name of a role that has `ready`")
    return GetServerUrls(role, rank)
