"""Tell whether a call has failed because something that its handler needs could not be reached.

A prompt cannot have broken what it has not reached, so such a failure says nothing about it. A
request that was delivered is different: the prompt may have killed or hung whoever got it.
"""

from __future__ import annotations

import errno

from runtime.calls.discovery.directory import CAUSE_UNKNOWN
from runtime.control.public import members
from runtime.errors import PeerLostError, RemoteError

_ENDED_STATES = ("exited", "failed")
_CONNECT_ERRNOS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)
_CONNECT_ERROR_CLASSES = (
    "ConnectionError",
    "ConnectionRefusedError",
    "socket.gaierror",
    "urllib.error.URLError",
    "aiohttp.client_exceptions.ClientConnectorDNSError",
    "aiohttp.client_exceptions.ConnectionTimeoutError",
    "httpx.ConnectError",
    "httpx.ConnectTimeout",
    "openai.APIConnectionError",
    "requests.exceptions.ConnectionError",
    "requests.exceptions.ConnectTimeout",
)
"""HTTP clients wrap the socket's error, and an error's cause does not travel between processes.

Subclasses do not count, since those such as `ConnectionResetError` follow a delivered request.
"""


def is_unreachable(error: BaseException) -> bool:
    """Return whether `error` shows that something was unreachable. This may ask the master."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_unreachable, error.exceptions))
    if isinstance(error, RemoteError) and error.type_name in _CONNECT_ERROR_CLASSES:
        return True
    if isinstance(error, RemoteError) and isinstance(error, PeerLostError):
        # A call waits for a worker that is restarting. So if the lost worker lives again, it had
        # received the call before it died, and does not count as unreachable.
        living = {(each.role, each.rank) for each in members() if each.state not in _ENDED_STATES}
        return error.cause == CAUSE_UNKNOWN or (error.role, error.rank) not in living
    if isinstance(error, TimeoutError):
        # A timeout counts as unreachable if some role has no running worker, since the call may
        # have waited for that role all the time.
        awaited = {each.role for each in members() if each.state not in _ENDED_STATES}
        running = {each.role for each in members() if each.state == "running"}
        return bool(awaited - running)
    return isinstance(error, OSError) and error.errno in _CONNECT_ERRNOS
