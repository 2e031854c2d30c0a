"""Give vLLM's `LLM`, its `AsyncLLM` and a `vllm serve` one blocking interface.

An engine is paused with `sleep(level=0)`, which frees no memory and lets new requests wait. From
vLLM 0.34 on, `pause_generation` rejects them instead, in all modes but "keep".
"""

from __future__ import annotations

import asyncio
import json
import os
import urllib.error
import urllib.request
from collections.abc import Coroutine
from http import HTTPStatus
from http.client import HTTPException
from typing import Any, Literal, Protocol

from runtime.errors import MisuseError, PeerLostError, RuntimeFault
from runtime.integrations.vllm.names import WORKER_METHOD
from runtime.job.servers import TOKEN_VARIABLE

PauseMode = Literal["wait", "keep", "abort"]
"""What vLLM does with the requests that are running when it is paused."""


class EngineControl(Protocol):
    """The steps of an update that differ between the kinds of engine."""

    def ask_ranks(self, request: str) -> list[str]:
        """Send a request to all of the engine's workers, and return their answers."""

    def is_paused(self) -> bool:
        """Return whether the engine is paused, as it also is while any part of it is asleep."""

    def pause(self, mode: PauseMode) -> None:
        """Stop generation. New requests wait."""

    def clear_caches(self) -> None:
        """Drop what the paused engine has cached under the old weights."""

    def wake_up(self, tag: str | None = None) -> None:
        """Wake the "weights", end a pause with "scheduling", or without a tag wake everything."""

    def set_version_label(self, label: str) -> None:
        """Set the version that vLLM itself reports, as in `get_weight_version`."""


class LlmControl:
    """Controls an `LLM`, which generates only while its owner is in `generate`."""

    def __init__(self, llm: Any) -> None:
        self._llm = llm

    def ask_ranks(self, request: str) -> list[str]:
        """Send a request to all of the engine's workers, and return their answers."""
        return list(self._llm.collective_rpc(WORKER_METHOD, args=(request,)))

    def is_paused(self) -> bool:
        """Return False, since the end of a pause could not disturb a sleeping `LLM` anyway."""
        return False

    def pause(self, mode: PauseMode) -> None:
        """Check that no request is running."""
        if self._llm.llm_engine.has_unfinished_requests():
            raise MisuseError("the LLM has unfinished requests: wait for them before update()")

    def clear_caches(self) -> None:
        """Drop what was cached under the old weights."""
        if not self._llm.reset_prefix_cache(reset_running_requests=True, reset_connector=True):
            raise RuntimeFault("vLLM could not reset its prefix cache, so it was not updated")
        self._llm.llm_engine.reset_encoder_cache()

    def wake_up(self, tag: str | None = None) -> None:
        """Wake a part of the engine, or all of it."""
        # There is no scheduling to resume, since this class's `pause` stops nothing.
        if tag != "scheduling":
            self._llm.wake_up(tags=[tag] if tag else None)

    def set_version_label(self, label: str) -> None:
        """Set the version that vLLM itself reports."""
        self._llm.update_weight_version(label)


class AsyncLlmControl:
    """Controls an `AsyncLLM` from another thread than that of its event loop."""

    def __init__(self, llm: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._llm = llm
        self._loop = loop

    def ask_ranks(self, request: str) -> list[str]:
        """Send a request to all of the engine's workers, and return their answers."""
        answers = list(self._run(self._llm.collective_rpc(WORKER_METHOD, args=(request,))))
        parallel_config = self._llm.vllm_config.parallel_config
        _check_all_have_answered(answers, parallel_config.world_size_across_dp)
        return answers

    def is_paused(self) -> bool:
        """Return whether the engine is paused or asleep."""
        return bool(self._run(self._llm.is_paused()))

    def pause(self, mode: PauseMode) -> None:
        """Stop generation. New requests wait."""
        self._run(self._llm.sleep(level=0, mode=mode))

    def clear_caches(self) -> None:
        """Drop what the paused engine has cached under the old weights."""
        self._run(self._llm.pause_generation(mode="keep", clear_cache=True))

    def wake_up(self, tag: str | None = None) -> None:
        """Wake a part of the engine, or all of it."""
        self._run(self._llm.wake_up(tags=[tag] if tag else None))

    def set_version_label(self, label: str) -> None:
        """Set the version that vLLM itself reports."""
        self._run(self._llm.update_weight_version(label))

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()


class ServerControl:
    """Controls a `vllm serve` through the routes that it has in its development mode."""

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        # The server is part of the job, so a proxy for the internet does not apply.
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask_ranks(self, request: str) -> list[str]:
        """Send a request to all of the engine's workers, and return their answers."""
        body = {"method": WORKER_METHOD, "args": [request]}
        answers = list(self._request("/collective_rpc", body)["results"])
        _check_all_have_answered(answers, self._request("/get_world_size")["world_size"])
        return answers

    def is_paused(self) -> bool:
        """Return whether the server is paused or asleep."""
        return bool(self._request("/is_paused")["is_paused"])

    def pause(self, mode: PauseMode) -> None:
        """Stop generation. New requests wait."""
        self._request(f"/sleep?level=0&mode={mode}", {})

    def clear_caches(self) -> None:
        """Drop what the paused server has cached under the old weights."""
        self._request("/pause?mode=keep&clear_cache=true", {})

    def wake_up(self, tag: str | None = None) -> None:
        """Wake a part of the server, or all of it."""
        self._request(f"/wake_up?tags={tag}" if tag else "/wake_up", {})

    def set_version_label(self, label: str) -> None:
        """Set the version that vLLM itself reports."""
        self._request("/update_weight_version", {"new_version": label})

    def _request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        """POST `body`, or GET without one, and return the decoded answer."""
        data = None if body is None else json.dumps(body).encode()
        url = self._url + path
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        try:
            with self._opener.open(request) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                raise _explain_status(hide_token(url), error) from None
        except (OSError, HTTPException) as error:
            raise PeerLostError(hide_token(f"vLLM does not answer at {url}: {error}")) from None


def hide_token(text: str) -> str:
    """Take the job's token out of an error's text, which may reach logs that others can read."""
    token = os.environ.get(TOKEN_VARIABLE)
    return text.replace(token, f"${TOKEN_VARIABLE}") if token else text


def _check_all_have_answered(answers: list[str], rank_count: int) -> None:
    """Refuse several data-parallel engines, of which vLLM returns only the first one's answers."""
    if len(answers) < rank_count:
        raise MisuseError(
            "an engine with data_parallel_size above 1 cannot be updated: give the role several "
            "workers, each with an engine of its own"
        )


def _explain_status(url: str, error: urllib.error.HTTPError) -> RuntimeFault:
    if error.code == HTTPStatus.NOT_FOUND:
        return MisuseError(
            f"{url} does not exist: give the server's base URL, without /v1, and start the server "
            'with env = { VLLM_SERVER_DEV_MODE = "1" }. A URL with a token also needs '
            "--middleware runtime.integrations.vllm.RequireToken"
        )
    return RuntimeFault(f"{url} has answered {error.code}: {error.read().decode(errors='replace')}")
