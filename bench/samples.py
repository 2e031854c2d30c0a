"""Measure calls with the samples of RL, beside torch's RPC in the same two processes."""

from __future__ import annotations

import dataclasses
import os
import random
from functools import partial
from typing import Any

import numpy
import torch
from torch.distributed import rpc

import runtime
from bench import common, timing
from bench.results import Row

TORCH = "torch rpc"
FORMS = {
    "tensors": "small tensors",
    "arrays": "small arrays",
    "lists": "flat lists",
    "tuples": "a tuple for each token, as from SGLang's engine",
    "rows": "a list for each token, as from SGLang's server",
    "dicts": "a dict for each token, as from the chat API",
    "objects": "an object for each token, as from vLLM",
}
SAMPLES_PER_CALL = 8
PROMPT_TOKENS = 512
ANSWER_TOKENS = 2048
VOCABULARY = 150_000


@dataclasses.dataclass
class Logprob:
    logprob: float
    rank: int
    decoded_token: str


def make_token_entry(form: str, logprob: float, token: int) -> Any:
    if form == "tuples":
        return (logprob, token, None)
    if form == "rows":
        return [logprob, token, None]
    if form == "objects":
        return {token: Logprob(logprob, 1, "word")}
    text = f"token_id:{token}"
    return {"token": text, "logprob": logprob, "bytes": [32, 119, 111], "top_logprobs": []}


def make_sample(form: str, seed: int) -> dict[str, Any]:
    draw = random.Random(seed)
    prompt = [draw.randrange(VOCABULARY) for _ in range(PROMPT_TOKENS)]
    ids = [draw.randrange(VOCABULARY) for _ in range(ANSWER_TOKENS)]
    logprobs = [-draw.random() for _ in ids]

    columns: dict[str, Any] = {"prompt": prompt, "ids": ids, "logprobs": logprobs}
    if form == "tensors":
        columns |= {"mask": [True] * ANSWER_TOKENS, "advantage": 0.5}
        columns = {name: torch.tensor(column) for name, column in columns.items()}
    elif form == "arrays":
        columns |= {"mask": [True] * ANSWER_TOKENS, "logprobs": numpy.float32(logprobs)}
        columns = {name: numpy.array(column) for name, column in columns.items()}
    elif form == "lists":
        columns["mask"] = [1] * ANSWER_TOKENS
    else:
        columns["logprobs"] = list(map(partial(make_token_entry, form), logprobs, ids))
    text = "word " * ANSWER_TOKENS
    return {"id": f"sample-{seed}", "text": text, "reward": 0.5, "version": 3, **columns}


@runtime.rpc
def count(samples: list[Any]) -> int:
    return len(samples)


def call_by_runtime(samples: list[Any]) -> int:
    return runtime.RoleGroup("worker")[0].call("count", samples).result()


def call_by_torch(samples: list[Any]) -> int:
    return rpc.rpc_sync("worker-0", count, (samples,))


def time_calls() -> dict[str, dict[str, float]]:
    sides = [("runtime", call_by_runtime), (TORCH, call_by_torch)]
    figures: dict[str, dict[str, float]] = {"runtime": {}, TORCH: {}}
    for form in FORMS:
        samples = [make_sample(form, seed) for seed in range(SAMPLES_PER_CALL)]
        random.shuffle(sides)
        for name, call in sides:
            seconds = timing.time_median(partial(call, samples), SAMPLES_PER_CALL, 30)
            figures[name][form] = seconds * 1e3
    return figures


def work() -> None:
    me = runtime.current_worker().actor_info
    os.environ["TP_SOCKET_IFNAME"] = "lo"
    store = f"file://{os.getcwd()}/store"
    options = rpc.TensorPipeRpcBackendOptions(num_worker_threads=4, init_method=store)
    rpc.init_rpc(me.name, rank=me.rank, world_size=2, rpc_backend_options=options)
    if me.rank == 1:
        timing.write_figures(time_calls())
    rpc.shutdown()


def measure_rows(turns: int = 5) -> list[Row]:
    role = common.format_role("worker", "bench.samples:work", total=2, driver=True)
    figures = common.repeat_job_of_all_sides("samples", role, turns)
    return [Row(what, figures, form, "ms", [TORCH]) for form, what in FORMS.items()]
