"""Close a `vllm serve` to everybody but the workers of its job.

vLLM's `--api-key` leaves the routes that change the weights open. The token travels in the URL's
path, since TRL's clients take a base URL, but send neither a header nor a client certificate.
"""

from __future__ import annotations

import hmac
import json
import os
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

from runtime.errors import MisuseError
from runtime.job.servers import TOKEN_VARIABLE

Scope = dict[str, Any]
Receive = Callable[[], Awaitable[dict[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]

_HEALTH_PATH = "/health"
_REFUSAL = (
    f"this server answers only the workers of its job: append /${TOKEN_VARIABLE} to its base URL"
)


class RequireToken:
    """Makes `vllm serve` refuse requests from outside the job.

    Pass `--middleware runtime.integrations.vllm.RequireToken` to `vllm serve`, and append
    `/$RUNTIME_SERVER_TOKEN` to the clients' base URL. Other requests get status 403, except for
    `/health`.
    """

    def __init__(self, app: Callable[[Scope, Receive, Send], Awaitable[None]]) -> None:
        self._app = app
        self._token = os.environ.get(TOKEN_VARIABLE, "")
        if not self._token:
            raise MisuseError(
                f"RequireToken needs the variable {TOKEN_VARIABLE}: start `vllm serve` as a role "
                "of a job, or set the variable to a secret of letters and digits"
            )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or scope["path"] == _HEALTH_PATH:
            await self._app(scope, receive, send)
            return

        first_segment, _, route = scope["path"].removeprefix("/").partition("/")
        if not hmac.compare_digest(first_segment.encode(), self._token.encode()):
            await _refuse(scope, send)
            return

        # Change the scope in place. uvicorn's access log reads it, and must not show the token.
        scope["path"] = f"/{route}"
        if scope.get("raw_path"):
            scope["raw_path"] = scope["raw_path"].removeprefix(f"/{self._token}".encode())
        await self._app(scope, receive, send)


async def _refuse(scope: Scope, send: Send) -> None:
    if scope["type"] == "websocket":
        await send({"type": "websocket.close"})  # Before the handshake, this gives status 403.
        return
    headers = [(b"content-type", b"application/json")]
    await send({"type": "http.response.start", "status": HTTPStatus.FORBIDDEN, "headers": headers})
    await send({"type": "http.response.body", "body": json.dumps({"error": _REFUSAL}).encode()})
