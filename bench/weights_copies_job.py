"""Time each kind of copy between one GPU and its host, beside a baseline, for `bench.weights`.

One process is the trainer and the engine. "verl's way" and the bucket are our own rewrites of what
verl does. SGLang itself is left out: its row ends when a version lies in shared memory.
"""

from __future__ import annotations

import importlib.util
import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import runtime
from bench import timing
from runtime.integrations.sglang_memory import SharedVersion
from runtime.weights.shards import locate_tensors

WIDTH = 4096
LATER_RUNS = 3

_figures = defaultdict[str, dict[str, float]](dict)
_numbers = itertools.count()


def make_model(dtype: torch.dtype, count: int | None = None, width: int = WIDTH) -> nn.Sequential:
    """Return linear layers on the GPU. By default they have 2 GiB in bfloat16."""
    count = count or timing.scale_count(64, least=2)
    layers = [nn.Linear(width, width, False, "meta", dtype) for _ in range(count)]
    return nn.Sequential(*layers).to_empty(device="cuda")


def time_once(work: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    began = time.perf_counter()
    work()
    torch.cuda.synchronize()
    return time.perf_counter() - began


def record(side: str, what: str, work: Callable[[], object]) -> None:
    """Note the seconds of the first run of `work`, and the median of the later ones."""
    _figures[side][f"{what}, the first time, s"] = time_once(work)
    _figures[side][f"{what}, s"] = statistics.median(time_once(work) for _ in range(LATER_RUNS))


def record_sync(side: str, what: str, model: Any, engine: Any, **options: Any) -> None:
    def publish_and_update() -> None:
        sender.publish(next(versions))
        receiver.update()

    versions = itertools.count()
    with (
        runtime.WeightSender(f"policy-{next(_numbers)}", model, **options) as sender,
        runtime.WeightReceiver(sender.name, engine) as receiver,
    ):
        record(side, what, publish_and_update)
        sender.release()


def measure_turns() -> None:
    def move_as_verl(device: str) -> None:
        model.to(device)
        for values in optimizer.state.values():
            for key, value in values.items():
                values[key] = value.to(device, non_blocking=True)
        torch.cuda.synchronize()
        torch.cuda.empty_cache()

    model = make_model(torch.float32, timing.scale_count(32, least=2))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        keys = ("exp_avg", "exp_avg_sq")
        optimizer.state[parameter] = {key: torch.empty_like(parameter) for key in keys}
    offloader = runtime.Offloader(model, optimizer)
    size_gib = 3 * sum(parameter.nbytes for parameter in model.parameters()) / 2**30
    what = f"{size_gib:.2g} GiB of model and optimizer leave the GPU and return"
    record("runtime", what, lambda: (offloader.offload(), offloader.onload()))
    record("verl's way", what, lambda: (move_as_verl("cpu"), move_as_verl("cuda")))


def measure_merge() -> None:
    import peft

    what = "publish and update a model of peft"
    model = make_model(torch.bfloat16)
    engine = make_model(torch.bfloat16)
    record_sync("runtime, without an adapter", what, model, engine)
    config = peft.LoraConfig(r=16, target_modules=[name for name, _ in model.named_children()])
    record_sync("runtime", what, peft.get_peft_model(model, config), engine, merge_lora=True)


def measure_small_tensors() -> None:
    def copy_through_bucket() -> None:
        for position, tensor in enumerate(model.state_dict().values()):
            bucket[position].copy_(tensor)
        for position, tensor in enumerate(engine.state_dict().values()):
            tensor.copy_(bucket[position])

    count = timing.scale_count(18_432)
    what = f"publish and update {count:,} small tensors"
    model = make_model(torch.float32, count, width=8)
    engine = make_model(torch.bfloat16, count, width=8)
    bucket = torch.empty(count, 8, 8, dtype=torch.bfloat16, device="cuda")
    record_sync("runtime", what, model, engine, dtype=torch.bfloat16)
    record("a bucket on the GPU", what, copy_through_bucket)


def measure_columns() -> None:
    model = make_model(torch.bfloat16)
    shapes = {"runtime": (WIDTH, WIDTH // 2), "runtime, with rows": (WIDTH // 2, WIDTH)}
    for side, shape in shapes.items():
        shards = {
            name: runtime.TensorShard(weight.new_empty(shape), (0, 0), weight.shape)
            for name, weight in model.state_dict().items()
        }
        record_sync(side, "publish, and update half of the columns", model, shards)


def measure_sglang() -> None:
    def fetch_into_shared_memory() -> None:
        version = SharedVersion(layout, gpu=None)
        targets = {name: view for name, (view,) in version.targets.views.items()}
        with runtime.WeightReceiver("sglang", targets, share=False) as receiver:
            receiver.update()

    def fetch_and_share() -> None:
        copies = {name: torch.empty_like(each, device="cpu") for name, each in weights.items()}
        with runtime.WeightReceiver("sglang", copies, share=False) as receiver:
            receiver.update()
        for tensor in copies.values():
            tensor.share_memory_()

    what = "fetch a version into shared memory, as for SGLang"
    weights = make_model(torch.bfloat16, timing.scale_count(16, least=2)).state_dict()
    layout = locate_tensors(weights, writable=False).layout
    with runtime.WeightSender("sglang", weights) as sender:
        sender.publish(1)
        record("runtime", what, fetch_into_shared_memory)
        record("torch's `share_memory_`", what, fetch_and_share)
        sender.release()


def measure() -> None:
    parts = [measure_turns, measure_small_tensors, measure_columns, measure_sglang]
    if importlib.util.find_spec("peft"):
        parts.append(measure_merge)
    for part in parts:
        part()
    timing.write_figures(_figures)
