"""Roles that hold a real engine, with `generate` and with `async_generate`."""

import asyncio
import os
import signal

import sglang
from sglang.srt.managers.io_struct import ReleaseMemoryOccupationReqInput

import runtime
from runtime.integrations.sglang import SglangWeightReceiver

PROMPT = list(range(3, 20))


def start_engine(dtype="float32", **options):
    return sglang.Engine(
        model_path="model",
        load_format="dummy",
        device="cpu",
        dtype=dtype,
        attention_backend="torch_native",
        sampling_backend="pytorch",
        grammar_backend="none",
        skip_tokenizer_init=True,
        max_total_tokens=4096,
        disable_overlap_schedule=True,
        sleep_on_idle=True,
        **options,
    )


def make_request(length, **sampling):
    sampling |= {"max_new_tokens": length, "ignore_eos": True}
    return {"input_ids": PROMPT, "sampling_params": sampling, "return_logprob": True}


def make_answer(version, output):
    return {"version": version, "prompt": PROMPT, **output["meta_info"]}


class BlockingRollout:
    def __init__(self):
        self.engine = start_engine()
        self.engine.generate(**make_request(1))  # This warm-up lets SGLang take the signals.
        self.policy = SglangWeightReceiver("policy", self.engine)

    @runtime.rpc
    def generate(self, updates=True):
        version = self.policy.update() if updates else self.policy.version
        return make_answer(version, self.engine.generate(**make_request(8)))

    @runtime.rpc
    def list_pids(self):
        return os.getpid(), *self.engine.get_all_child_pids()

    def teardown(self):
        print("the rollout has stopped in order")


class SleepingRollout:
    def __init__(self):
        self.engine = start_engine(enable_memory_saver=True, enable_weights_cpu_backup=True)
        self.policy = SglangWeightReceiver("policy", self.engine)

    @runtime.rpc
    async def generate(self):
        version = await self.policy.update_async()
        return make_answer(version, await self.engine.async_generate(**make_request(8)))

    @runtime.rpc
    async def sleep(self):
        manager = self.engine.tokenizer_manager
        await manager.flush_cache(timeout_s=60)
        await manager.release_memory_occupation(ReleaseMemoryOccupationReqInput())

    @runtime.rpc
    async def cancel_and_sleep(self):
        """Release the memory while the scheduler still runs a request that was cancelled."""
        await self.policy.update_async()
        request = asyncio.create_task(self.engine.async_generate(**make_request(400)))
        await asyncio.wait([request], timeout=0.3)
        assert request.cancel()
        await asyncio.wait([request])
        await self.sleep()


class RolloutWithBackup(SleepingRollout):
    """Has the manual's options. SGLang computes Llama 4 only in bfloat16."""

    def __init__(self):
        self.engine = start_engine(
            "bfloat16", enable_memory_saver=True, enable_weights_cpu_backup=True
        )
        self.policy = SglangWeightReceiver("policy", self.engine)

    @runtime.rpc
    async def generate_greedily(self):
        await self.policy.update_async()
        output = await self.engine.async_generate(**make_request(8, temperature=0))
        return output["meta_info"]["output_token_logprobs"]


class AsyncRollout:
    def __init__(self):
        os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "0|1"  # Else each rank needs a NUMA node.
        self.engine = start_engine(tp_size=2)
        self.policy = SglangWeightReceiver("policy", self.engine)
        self.first_tokens = asyncio.Queue()

    @runtime.rpc
    def update_in_flight(self):
        self.policy.close()
        self.policy = SglangWeightReceiver("policy", self.engine, pause_mode="keep")

    @runtime.rpc
    async def generate(self, length=4):
        version = await self.policy.update_async()
        return make_answer(version, await self.engine.async_generate(**make_request(length)))

    @runtime.rpc
    async def generate_long(self, updates=True):
        version = await self.policy.update_async() if updates else self.policy.version
        stream = await self.engine.async_generate(**make_request(100), stream=True)
        self.first_tokens.put_nowait(await anext(stream))
        outputs = [output async for output in stream]
        return make_answer(version, outputs[-1])

    @runtime.rpc
    async def wait_for_first_token(self):
        await self.first_tokens.get()

    @runtime.rpc
    async def cancel_update(self):
        update = asyncio.create_task(self.policy.update_async())
        while not self.engine.tokenizer_manager.is_pause:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0)
        update.cancel()
        await asyncio.wait([update])
        return make_answer(self.policy.version, await self.engine.async_generate(**make_request(4)))

    @runtime.rpc
    async def kill_second_rank(self):
        os.kill(self.engine.get_all_child_pids()[1], signal.SIGKILL)
        await self.engine.async_generate(**make_request(4))
