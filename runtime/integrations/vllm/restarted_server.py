"""Keep a restarted `vllm serve` from answering with the weights of the model's files.

Its clients live on, and a long episode still believes in the version of its last update.
"""

from __future__ import annotations

from functools import wraps
from http import HTTPStatus
from typing import Any

from vllm.exceptions import GracefulHTTPError
from vllm.v1.engine.async_llm import AsyncLLM

from runtime.integrations.vllm.names import BACKEND

_REFUSAL = (
    "this server was restarted, and has lost the trainer's weights: call update() of its "
    "VllmWeightReceiver, and repeat the request"
)


def refuse_requests_until_updated() -> None:
    """Answer 503 until a receiver has loaded a version.

    A worker of vLLM could refuse a request only by ending the engine, so the front end does it.
    """
    vllm_add_request = AsyncLLM.add_request

    @wraps(vllm_add_request)
    async def add_request(engine: Any, *args: Any, **kwargs: Any) -> Any:
        if await _lacks_first_update(engine):
            raise GracefulHTTPError(_REFUSAL, HTTPStatus.SERVICE_UNAVAILABLE)
        AsyncLLM.add_request = vllm_add_request  # Later requests need not ask the engine.
        return await vllm_add_request(engine, *args, **kwargs)

    AsyncLLM.add_request = add_request


async def _lacks_first_update(engine: Any) -> bool:
    transfer_config = engine.vllm_config.weight_transfer_config
    if transfer_config is None or transfer_config.backend != BACKEND:
        return False
    # The version label is a number only after an update has succeeded in all ranks.
    label: str = await engine.get_weight_version()
    return not label.isdigit()
