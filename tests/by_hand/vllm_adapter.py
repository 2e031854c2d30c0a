"""Check on real vLLM that every request runs with the adapter that the trainer has published.

`tox -e vllm` runs this. It takes the arguments of `vllm_weights.py`, whose engines it uses:

    python -m tests.by_hand.vllm_adapter llm
    python -m tests.by_hand.vllm_adapter async --tiny qwen2 --tensor-parallel-size 2
    python -m tests.by_hand.vllm_adapter server --tiny qwen2
"""

import asyncio
import tempfile
import time
from pathlib import Path

import psutil

import runtime
from runtime.integrations.vllm import VllmWeightReceiver
from tests.by_hand import vllm_weights
from tests.by_hand.vllm_weights import Checks, get_engine_options

VERSIONS = 10


class Trainer(vllm_weights.Trainer):
    """Changes only an adapter, whose layers differ in rank and scaling."""

    def __init__(self):
        import torch

        torch.set_grad_enabled(False)
        self.model = build_peft_model(
            target_modules="all-linear",
            use_rslora=True,
            rank_pattern={"v_proj": 4},
            alpha_pattern={"down_proj": 3},
        )
        self.senders = {
            "policy": runtime.WeightSender("policy", self.model, adapter_only=True),
            "merged": runtime.WeightSender("merged", self.model, merge_lora=True),
        }

    @runtime.rpc
    def step(self, version, wait=None, name="policy"):
        import torch

        for parameter in self.model.parameters():
            if parameter.requires_grad:
                parameter += 0.002 * torch.randn_like(parameter)
        return self.senders[name].publish(version, wait=wait)

    @runtime.rpc
    def publish_variant(self, name):
        """Publish an adapter that differs from the model's in the way that `name` says."""
        options = {"large-rank": {"r": 32}, "other-base": {"init_lora_weights": "olora"}}
        model = build_peft_model(target_modules="all-linear", **options.get(name, {}))
        if name == "unknown-layer":
            layers = model.base_model.model.model.layers
            layers.append(layers[0])
        self.senders[name] = runtime.WeightSender(name, model, adapter_only=True)
        self.senders[name].publish(0)


class AsyncRollout(vllm_weights.AsyncRollout):
    """Has requests that overlap, as the manual teaches."""

    def __init__(self):
        super().__init__()
        self.policy = VllmWeightReceiver("policy", self.llm)

    @runtime.rpc
    async def update_and_generate(self, delay_s, min_version=None):
        """Return the version of the update, those that vLLM has used, and the cached tokens."""
        version = await self.policy.update_async(min_version)
        await asyncio.sleep(delay_s)
        *_, output = [output async for output in self._generate(vllm_weights.SAMPLING)]
        used = [span.version for span in output.outputs[0].weight_versions]
        return str(version), used, output.num_cached_tokens


def build_peft_model(**options):
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(get_engine_options()["model"], dtype=torch.float32)
    return get_peft_model(base, LoraConfig(**options))


class AdapterChecks(Checks):
    """Adds the checks that only an adapter needs."""

    def run_all(self, kind):
        self.check_updates()
        self.check_delivery("vllm" if kind == "server" else "rollout")
        self.check_many_versions("policy")
        if kind == "async":
            self.check_overlapping_requests()
        self.check_unfit_adapters()
        self.check_many_versions("merged")
        self.expect_error("after a whole model", self.rollout.call("update", "policy"), "files")
        self.kill_engine()
        self.check_restarted_engine(kind)

    def check_many_versions(self, name):
        gaps = []
        for version in [*range(3, VERSIONS + 2), 1]:
            self.trainer.call("step", version, name=name).result()
            assert self.update(name) == version
            gaps.append(self.measure_difference()[1])
        print(f"CHECK {len(gaps)} versions of {name!r}, the last going back: gap {max(gaps):.1e}")
        assert max(gaps) < vllm_weights.TOLERANCE
        assert not list(Path(tempfile.gettempdir()).glob("peer-runtime-adapter-*"))

    def check_overlapping_requests(self):
        *_, cached_tokens = self.rollout.call("update_and_generate", 0).result()
        print(f"CHECK with nothing new, {cached_tokens} tokens come from the prefix cache")
        assert cached_tokens > 0

        calls = []
        for version in range(20, 25):
            calls += [self.rollout.call("update_and_generate", 0.2 * index) for index in range(4)]
            self.train(version)
            calls[-4].result()
        answers = [call.result() for call in calls]
        print("CHECK overlapping requests have the versions", [used for _, used, _ in answers])
        assert all(used == [version] for version, used, _ in answers)

        early = self.rollout.call("update_and_generate", 0, min_version=25)
        time.sleep(5)
        assert self.rollout.call("update_and_generate", 0).result(60)[:2] == ("24", ["24"])
        self.train(25)
        assert early.result(60)[:2] == ("25", ["25"])
        print("CHECK a request that waits for the next version does not hold up another")

    def check_unfit_adapters(self):
        refusals = {
            "large-rank": "max_lora_rank",
            "other-base": "another base model",
            "unknown-layer": "does not apply",
        }
        for name, text in refusals.items():
            self.trainer.call("publish_variant", name).result()
            self.expect_error(name, self.rollout.call("update", name), text)
        self.update()
        self.expect_same_answer("after the refusals")

    def kill_engine(self):
        """Kill only the engine's core, and leave the worker that holds it alive."""
        self.train(30)
        processes = psutil.Process().children(recursive=True)
        [core] = [process for process in processes if "EngineCore" in process.name()]
        holder = core.parent()
        core.kill()
        while holder.is_running():
            time.sleep(0.1)
        print("CHECK the worker has ended with its engine")


if __name__ == "__main__":
    vllm_weights.main(AdapterChecks, Trainer, {"async": AsyncRollout}, enable_lora=True)
