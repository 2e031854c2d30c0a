"""Imitate the sleep mode of vLLM's `AsyncLLM` on a stand-in GPU, with the real plug-in.

As in vLLM, one thread runs all orders to the engine in turn, a sleep at level 2 discards the
weights, and requests wait until all memory is back. An answer is a hash of the weights.
"""

import asyncio
import hashlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
from turn_checks import hold, leave_gpu, take_gpu

from runtime.integrations.vllm.rank_weights import RankWeights
from tests.support import vllm_standin

AsyncEngineArgs = SamplingParams = SimpleNamespace
BATCH_SIZE = 16


class Worker(vllm_standin.Worker):
    def __init__(self):
        super().__init__(rank=0, size=1)
        self.weight_transfer_engine.weights = RankWeights(self)
        self.vllm_config.model_config.seed = 1
        self.vllm_config.parallel_config.world_size_across_dp = 1
        self.tensors = {}
        self.wake_up(None)

    def begin(self):
        self.tensors = {}

    def load(self, batch):
        self.tensors |= {name: tensor.cuda() for name, tensor in batch}

    def finish(self):
        pass

    def start_weight_update(self):
        hold("update")

    def execute_model(self, scheduler_output):
        values = torch.cat([self.tensors[name].flatten() for name in sorted(self.tensors)])
        return hashlib.sha256(values.float().cpu().numpy().tobytes()).digest()

    def sleep(self, level):
        self.is_asleep = True
        self.tensors = {}
        self.kv_cache = None
        leave_gpu()

    def wake_up(self, tags):
        take_gpu()
        self.is_asleep = False
        if tags != ["weights"]:
            self.kv_cache = torch.zeros(1024, device="cuda")


class AsyncLLMEngine:
    def __init__(self):
        self._core = ThreadPoolExecutor(max_workers=1)
        self._worker = self._core.submit(Worker).result()
        self._scheduling = asyncio.Event()
        self._scheduling.set()
        self.vllm_config = self._worker.vllm_config

    @classmethod
    def from_engine_args(cls, arguments):
        assert arguments.enable_sleep_mode
        print("an engine starts", flush=True)
        return cls()

    async def collective_rpc(self, method, args):
        order = self._core.submit(lambda: getattr(self._worker, method)(*args))
        return [await asyncio.shield(asyncio.wrap_future(order))]

    async def is_paused(self):
        return not self._scheduling.is_set()

    async def pause_generation(self, mode, clear_cache):
        self._scheduling.clear()

    async def sleep(self, level, mode):
        self._scheduling.clear()
        if level > 0:
            await self.collective_rpc("sleep", [level])

    async def wake_up(self, tags):
        if tags != ["scheduling"]:
            await self.collective_rpc("wake_up", [tags])
        if self._worker.kv_cache is not None:
            self._scheduling.set()

    async def update_weight_version(self, label):
        pass

    async def generate(self, prompt, sampling, request_id):
        await asyncio.to_thread(hold, f"generate-{sampling.seed // BATCH_SIZE + 1}")
        await self._scheduling.wait()
        [digest] = await self.collective_rpc("execute_model", [None])
        tokens = [(byte + sampling.seed) % 64 for byte in digest[: sampling.max_tokens]]
        answer = SimpleNamespace(token_ids=tokens, text=str(tokens))
        yield SimpleNamespace(prompt_token_ids=[1, 2], outputs=[answer])
