"""Check on real vLLM that an engine's answers are the trainer's after each update.

`tox -e vllm` runs this on a CPU. It also runs from the clone wherever vLLM is installed:

    python -m tests.by_hand.vllm_weights llm
    python -m tests.by_hand.vllm_weights async --tiny qwen2 --tensor-parallel-size 2
    python -m tests.by_hand.vllm_weights llm --tiny mixtral
    python -m tests.by_hand.vllm_weights server

It prints a line for each check, and exits with 0 if all hold.
"""

import argparse
import asyncio
import json
import os
import shlex
import tempfile
import time
import urllib.request
import uuid

import runtime
from runtime.integrations.vllm import VllmWeightReceiver

PROMPT = list(range(10, 150))
"""It is longer than a block of the prefix cache, so a stale block would change the answer."""
NEW_TOKENS = 6
TOLERANCE = 2e-3
SAMPLING = {"temperature": 0, "max_tokens": NEW_TOKENS, "logprobs": 0, "ignore_eos": True}
TINY_MODELS = {
    "qwen2": {},
    "mixtral": {"num_local_experts": 4},
    "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 192},
    "olmoe": {"num_experts": 4, "num_experts_per_tok": 2},
}
"""What each type of model needs beside the common sizes."""


class Trainer:
    """Changes every weight of a model, publishes it, and says what the model answers."""

    def __init__(self):
        import torch
        from transformers import AutoModelForCausalLM

        torch.set_grad_enabled(False)
        model = get_engine_options()["model"]
        self.model = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        self.senders = {"policy": runtime.WeightSender("policy", self.model)}

    @runtime.rpc
    def step(self, version, wait=None):
        import torch

        for parameter in self.model.parameters():
            parameter += 0.05 * (parameter.abs().mean() + 0.01) * torch.randn_like(parameter)
        return self.senders["policy"].publish(version, wait=wait)

    @runtime.rpc
    def publish_variant(self, name):
        """Publish a state dict that differs from the model's in the way that `name` says."""
        tensors = self.model.state_dict()
        if name == "without-v":
            del tensors["model.layers.1.self_attn.v_proj.weight"]
        elif name == "without-norm":
            del tensors["model.norm.weight"]
        elif name == "without-head":
            del tensors["lm_head.weight"]
        elif name == "untied":
            tensors["lm_head.weight"] = tensors["lm_head.weight"] + 1
        elif name == "extra-bias":
            tensors["model.norm.bias"] = tensors["model.norm.weight"].clone()
        self.senders[name] = runtime.WeightSender(name, tensors)
        self.senders[name].publish(0)

    @runtime.rpc
    def answer(self):
        """Return the greedy tokens after the prompt, and their log-probabilities."""
        import torch

        tokens = []
        logprobs = []
        cache = None
        for _ in range(NEW_TOKENS):
            unseen = torch.tensor([tokens[-1:] or PROMPT])
            output = self.model(unseen, past_key_values=cache, logits_to_keep=1)
            cache = output.past_key_values
            best = output.logits[0, -1].log_softmax(-1).max(-1)
            tokens.append(best.indices.item())
            logprobs.append(best.values.item())
        return tokens, logprobs


class LlmRollout:
    """Holds an `LLM`."""

    def __init__(self):
        from vllm import LLM

        self.llm = LLM(**get_engine_options())

    @runtime.rpc
    def update(self, name, **arguments):
        return VllmWeightReceiver(name, self.llm).update(**arguments)

    @runtime.rpc
    def answer(self):
        from vllm import SamplingParams

        (output,) = self.llm.generate([PROMPT], SamplingParams(**SAMPLING), use_tqdm=False)
        return read_answer(output)

    @runtime.rpc
    def control(self, method, **arguments):
        return getattr(self.llm, method)(**arguments)


class AsyncRollout:
    """Holds an `AsyncLLM`."""

    def __init__(self):
        from vllm import AsyncEngineArgs
        from vllm.v1.engine.async_llm import AsyncLLM

        self.llm = AsyncLLM.from_engine_args(AsyncEngineArgs(**get_engine_options()))

    @runtime.rpc
    async def update(self, name, **arguments):
        return await VllmWeightReceiver(name, self.llm).update_async(**arguments)

    @runtime.rpc
    async def answer(self):
        *_, output = [output async for output in self._generate(SAMPLING)]
        return read_answer(output)

    @runtime.rpc
    async def control(self, method, **arguments):
        return await getattr(self.llm, method)(**arguments)

    @runtime.rpc
    async def update_during_request(self, pause_mode):
        """Return the versions of a request that runs at an update, and of one sent during it."""
        outputs = self._generate(SAMPLING | {"max_tokens": 200})
        await anext(outputs)
        receiver = VllmWeightReceiver("policy", self.llm, pause_mode=pause_mode)
        update = asyncio.create_task(receiver.update_async())
        while not update.done() and not await self.llm.is_paused():  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        later_outputs = self._generate(SAMPLING)
        *_, later_output = [output async for output in later_outputs]
        *_, output = [output async for output in outputs]
        await update
        return [
            [span.version for span in request.outputs[0].weight_versions]
            for request in (output, later_output)
        ]

    def _generate(self, sampling):
        from vllm import SamplingParams

        prompt = {"prompt_token_ids": PROMPT}
        return self.llm.generate(prompt, SamplingParams(**sampling), uuid.uuid4().hex)


def find_server_url():
    """Return the base URL of `vllm serve`, with the token that only workers have."""
    return f"{runtime.server_url('vllm')}/{os.environ['RUNTIME_SERVER_TOKEN']}"


class ServerRollout:
    """Is the client of a `vllm serve`."""

    def __init__(self):
        self.url = find_server_url()

    @runtime.rpc
    def get_url(self):
        return self.url

    @runtime.rpc
    def update(self, name, **arguments):
        return VllmWeightReceiver(name, self.url).update(**arguments)

    @runtime.rpc
    def answer(self):
        body = {"prompt": PROMPT, "return_token_ids": True, **SAMPLING}
        (choice,) = json.loads(self._request("/v1/completions", body))["choices"]
        return choice["token_ids"], choice["logprobs"]["token_logprobs"]

    @runtime.rpc
    def control(self, method, level=None, tags=()):
        if method == "get_weight_version":
            return json.loads(self._request("/weight_info"))["weight_version"]
        query = f"level={level}" if level else "&".join(f"tags={tag}" for tag in tags)
        return self._request(f"/{method}?{query}", {})

    def _request(self, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self.url + path, data, {"Content-Type": "application/json"}
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read()


def get_engine_options():
    return runtime.current_worker().job_info.user_config


def read_answer(output):
    completion = output.outputs[0]
    tokens = list(completion.token_ids)
    return tokens, [top[t].logprob for t, top in zip(tokens, completion.logprobs, strict=True)]


class Checks:
    """Drives the trainer and the engine, and asserts what each step must give."""

    def __init__(self, run):
        self.trainer = run.group("trainer")[0]
        self.rollout = run.group("rollout")[0]

    def run_all(self, kind):
        self.check_updates()
        self.check_delivery("vllm" if kind == "server" else "rollout")
        if kind == "async":
            self.check_running_requests()
        self.check_sleep()
        self.check_unfit_weights()
        self.check_mixed_weights_are_not_used()
        self.check_restarted_engine(kind)

    def train(self, version):
        self.trainer.call("step", version).result()

    def update(self, name="policy", **arguments):
        return self.rollout.call("update", name, **arguments).result()

    def control(self, method, **arguments):
        return self.rollout.call("control", method, **arguments).result()

    def measure_difference(self):
        """Return whether the greedy tokens agree, and the largest gap of a log-probability."""
        tokens, logprobs = self.rollout.call("answer").result()
        expected_tokens, expected_logprobs = self.trainer.call("answer").result()
        gaps = [abs(a - b) for a, b in zip(logprobs, expected_logprobs, strict=True)]
        return tokens == expected_tokens, max(gaps)

    def expect_same_answer(self, situation):
        has_same_tokens, gap = self.measure_difference()
        print(f"CHECK {situation}: same tokens {has_same_tokens}, gap {gap:.1e}")
        assert has_same_tokens
        assert gap < TOLERANCE

    def expect_error(self, situation, call, text=""):
        error = call.exception()
        print(f"CHECK {situation}: {error!s:.300}")
        assert error is not None
        assert text in str(error)

    def check_updates(self):
        self.expect_same_answer("the model's files")
        early_update = self.rollout.call("update", "policy", timeout=0.5)
        self.expect_error("nothing is published", early_update, "timed out")
        self.train(1)
        _, gap = self.measure_difference()
        print(f"CHECK before the update: gap {gap:.1e}")
        assert gap > 5 * TOLERANCE
        assert self.update() == 1
        assert self.control("get_weight_version") == "1"
        self.expect_same_answer("version 1")

        self.train(1)
        assert self.update() == 1
        self.expect_same_answer("version 1, published again")
        assert self.update() == 1
        self.expect_same_answer("nothing new")

    def check_delivery(self, role):
        publish = self.trainer.call("step", 2, wait=role)
        assert self.update(min_version=2) == 2
        print(f"CHECK publish(wait={role!r}): {publish.result(60)}")
        self.expect_same_answer("version 2")

    def check_running_requests(self):
        for version, pause_mode, expected in [(3, "wait", ["2"]), (4, "keep", ["3", "4"])]:
            self.train(version)
            versions = self.rollout.call("update_during_request", pause_mode).result()
            print(f"CHECK two requests under pause_mode={pause_mode!r} have versions {versions}")
            assert versions == [expected, [str(version)]]
            self.expect_same_answer(f"version {version}")

    def check_sleep(self):
        self.control("sleep", level=2)
        self.update()
        self.expect_same_answer("after an update has woken the engine")
        self.control("sleep", level=2)
        self.control("wake_up", tags=["weights"])
        self.update()
        self.control("wake_up", tags=["kv_cache"])
        self.expect_same_answer("after a deep sleep")

    def check_unfit_weights(self):
        refusals = {
            "without-v": "qkv_proj",
            "without-norm": "model.norm",
            "untied": "ties",
            "extra-bias": "model.norm.bias",
        }
        for name, text in refusals.items():
            self.trainer.call("publish_variant", name).result()
            self.expect_error(name, self.rollout.call("update", name), text)
        self.train(5)
        self.trainer.call("publish_variant", "without-head").result()
        self.update("without-head")
        self.expect_same_answer("without-head")

    def check_mixed_weights_are_not_used(self):
        self.expect_error("half-way", self.rollout.call("update", "without-v"))
        self.expect_error("a request after that", self.rollout.call("answer"))

    def check_restarted_engine(self, kind):
        if kind == "server":
            while (error := self.rollout.call("answer").exception()) and "503" not in str(error):
                time.sleep(1)
            self.expect_error("the restarted server", self.rollout.call("answer"), "503")
        while self.rollout.call("update", "policy").exception() is not None:
            time.sleep(1)
        self.expect_same_answer("the restarted engine")


def save_tiny_model(folder, model_type):
    """Save a random model with tied embeddings, and heads that two ranks can share."""
    from transformers import AutoConfig, AutoModelForCausalLM

    from tests.by_hand.make_tiny_player import make_tokenizer

    tokenizer = make_tokenizer()
    config = AutoConfig.for_model(
        model_type,
        vocab_size=len(tokenizer) + 1,  # vLLM pads this.
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        tie_word_embeddings=True,
        initializer_range=0.1,
        **TINY_MODELS[model_type],
    )
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def build_job(trainer, rollout, **engine_options):
    options = {
        "dtype": "float32",
        "max_model_len": 512,
        "enforce_eager": True,
        "enable_prefix_caching": True,
        "weight_transfer_config": {"backend": "peer_runtime"},
        **engine_options,
    }
    builder = runtime.JobBuilder().config(options)
    builder = builder.role("trainer").run(trainer).not_driver().wait_for()
    builder = builder.role("rollout").run(rollout).restart().not_driver()
    if rollout is ServerRollout:
        server = builder.role("vllm").run(build_server_command(options)).restart()
        builder = server.ready("/health").env({"VLLM_SERVER_DEV_MODE": "1"})
    return builder.build()


def build_server_command(options):
    words = ["vllm", "serve", options["model"], "--host", "$RUNTIME_IP", "--port", "$RUNTIME_PORT"]
    words += ["--middleware", "runtime.integrations.vllm.RequireToken"]
    for name, value in options.items():
        if name != "model":
            words.append("--" + name.replace("_", "-"))
        if name != "model" and value is not True:
            words.append(value if isinstance(value, str) else json.dumps(value))
    return shlex.join(words)


def main(checks_class, trainer, own_rollouts, **engine_options):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=["llm", "async", "server"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--tiny", choices=TINY_MODELS, help="use a small random model")
    parser.add_argument("--tensor-parallel-size", type=int, default=1)
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        if arguments.tiny:
            save_tiny_model(folder, arguments.tiny)
        model = folder if arguments.tiny else arguments.model
        engine_options |= {"model": model, "tensor_parallel_size": arguments.tensor_parallel_size}
        rollouts = {"llm": LlmRollout, "async": AsyncRollout, "server": ServerRollout}
        rollout = (rollouts | own_rollouts)[arguments.kind]
        with runtime.start(build_job(trainer, rollout, **engine_options)) as run:
            checks_class(run).run_all(arguments.kind)
    print("CHECK all hold")


if __name__ == "__main__":
    main(Checks, Trainer, {})
