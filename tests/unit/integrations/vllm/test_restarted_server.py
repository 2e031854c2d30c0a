"""A restarted server refuses requests. `tests/by_hand/vllm_adapter.py` tries that on real vLLM."""

import importlib
import sys
from types import SimpleNamespace

import pytest

MODULE = "runtime.integrations.vllm.restarted_server"


class GracefulHTTPError(Exception):
    pass


@pytest.fixture
def start_engine(monkeypatch):
    class AsyncLLM:
        label = "default"

        def __init__(self, backend):
            transfer_config = backend and SimpleNamespace(backend=backend)
            self.vllm_config = SimpleNamespace(weight_transfer_config=transfer_config)

        async def get_weight_version(self):
            return self.label

        async def add_request(self, prompt):
            return prompt

    exceptions = SimpleNamespace(GracefulHTTPError=GracefulHTTPError)
    monkeypatch.setitem(sys.modules, "vllm.exceptions", exceptions)
    monkeypatch.setitem(sys.modules, "vllm.v1.engine.async_llm", SimpleNamespace(AsyncLLM=AsyncLLM))
    importlib.import_module(MODULE).refuse_requests_until_updated()
    yield AsyncLLM
    del sys.modules[MODULE]


async def test_requests_are_refused_until_an_update_has_succeeded(start_engine):
    engine = start_engine("peer_runtime")
    for label in ("default", "invalid"):
        engine.label = label
        with pytest.raises(GracefulHTTPError, match="call update"):
            await engine.add_request("prompt")
    engine.label = "0"
    assert await engine.add_request("prompt") == "prompt"


@pytest.mark.parametrize("backend", [None, "nccl"])
async def test_a_server_that_no_receiver_updates_answers_at_once(start_engine, backend):
    assert await start_engine(backend).add_request("prompt") == "prompt"
