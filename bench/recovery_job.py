"""Train a small Llama with FSDP2, AdamW and dropout, and strike rank 1 as `plan.json` says.

`bench.recovery` copies this script into an empty folder, and runs it under either launcher. Each
rank appends what it does to a file of stamps.
"""

import contextlib
import hashlib
import json
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, LlamaConfig, get_cosine_schedule_with_warmup

GPU_TIME_S = 0.2
"""A sleep of this length stands for the GPU's share of a real model's step."""

PLAN = json.loads(Path("plan.json").read_text())
DEVICE = PLAN["device"]
RANK = int(os.environ["RANK"])
EARLIER_FAULTS = len(list(Path().glob("fault.*")))

# The module whose generator the dropout uses.
generators = torch.cuda if DEVICE == "cuda" else torch


def make_ballast():
    """Return the tensor that gives the state a real model's size. The plan may ask for none."""
    return torch.full((PLAN["ballast_bytes"] // 4,), RANK, dtype=torch.int32, device=DEVICE)


class OurSaves:
    """Holds every step in memory, and writes those that are due."""

    def __init__(self, model, optimizer, schedule, rows):
        import runtime

        self.batches = runtime.data.loader(rows, batch_size=1)
        self.ballast = make_ballast()
        self._worker = runtime.current_worker()
        self._checkpoints = runtime.CheckpointManager("ckpt")
        self._state = {
            "model": model,
            "optimizer": optimizer,
            "schedule": schedule,
            "data": self.batches,
            "random": generators.get_rng_state(),
            "ballast": self.ballast,
            "step": 0,
        }

    def restore(self):
        with contextlib.suppress(FileNotFoundError):
            self._checkpoints.restore(self._state)
        generators.set_rng_state(self._state["random"])
        return self._state["step"]

    def save(self, step, is_due):
        self._worker.report(step=step)
        self._state.update(step=step, random=generators.get_rng_state())
        self._checkpoints.save(self._state, step, durable=is_due)

    def wait(self):
        self._checkpoints.wait_sync()


class DcpSaves:
    """Writes the steps that are due with `async_save` of torch.distributed.checkpoint."""

    def __init__(self, model, optimizer, schedule, rows):
        import torch.distributed.checkpoint.state_dict

        self._dcp = torch.distributed.checkpoint
        self._model = model
        self._optimizer = optimizer
        self._schedule = schedule
        self.ballast = make_ballast()
        # The background thread must not share the trainer's group.
        self._group = dist.new_group(backend="gloo")
        self._last_save = None
        self.batches = rows[RANK :: dist.get_world_size()].split(1)

    def restore(self):
        steps = [int(path.parent.name) for path in Path().glob("ckpt/*/.metadata")]
        if not steps:
            return 0
        step = max(steps)
        state = self._collect_state()
        self._dcp.load(state, checkpoint_id=f"ckpt/{step}")
        self._dcp.state_dict.set_state_dict(
            self._model,
            self._optimizer,
            model_state_dict=state["model"],
            optim_state_dict=state["optimizer"],
        )
        self._schedule.load_state_dict(state["schedule"])
        generators.set_rng_state(state[f"random{RANK}"])
        self.batches = self.batches[step:]
        return step

    def save(self, step, is_due):
        if is_due:
            self.wait()
            self._last_save = self._dcp.async_save(
                self._collect_state(), checkpoint_id=f"ckpt/{step}", process_group=self._group
            )

    def wait(self):
        if self._last_save is not None:
            self._last_save.result()

    def _collect_state(self):
        weights, moments = self._dcp.state_dict.get_state_dict(self._model, self._optimizer)
        return {
            "model": weights,
            "optimizer": moments,
            "schedule": self._schedule.state_dict(),
            f"random{RANK}": generators.get_rng_state(),
            f"ballast{RANK}": self.ballast,
        }


def stamp(what, value):
    with open(f"stamps.{EARLIER_FAULTS}.{RANK}", "a") as file:
        print(json.dumps([what, time.monotonic(), value, RANK, EARLIER_FAULTS]), file=file)


def strike(kind, step):
    """Make rank 1 fail, unless it has failed at this step before."""
    marker = Path(f"fault.{step}")
    if RANK != 1 or marker.exists():
        return
    stamp("fault", step)
    marker.touch()
    if kind == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if kind == "exception":
        raise RuntimeError("a passing fault")
    time.sleep(3600)  # This is the hang, or else the benchmark now takes the host's power.


def join_process_group():
    if DEVICE == "cpu":
        dist.init_process_group("gloo")
        return
    # Every run must end with the same weights.
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True)
    gpu_count = torch.cuda.device_count()
    if gpu_count < int(os.environ["WORLD_SIZE"]):
        # NCCL refuses two ranks on one GPU, unless it takes them for ranks of different hosts.
        os.environ["NCCL_HOSTID"] = f"rank{RANK}"
    torch.cuda.set_device(RANK % gpu_count)
    dist.init_process_group("cpu:gloo,cuda:nccl")


def build_model(mesh):
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=2048,
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=2,
        num_attention_heads=4,
        attention_dropout=0.1,
        use_cache=False,
    )
    model = AutoModelForCausalLM.from_config(config).train()
    for part in (*model.model.layers, model):
        fully_shard(part, mesh=mesh)
    return model


def hash_weights(model):
    digest = hashlib.sha256()
    for parameter in model.parameters():
        digest.update(parameter.detach().full_tensor().cpu().numpy().tobytes())
    return digest.hexdigest()


def main():
    join_process_group()
    mesh = init_device_mesh(DEVICE, (dist.get_world_size(),))
    model = build_model(mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    schedule = get_cosine_schedule_with_warmup(optimizer, 5, PLAN["steps"])
    rows = torch.randint(2048, (PLAN["steps"] * dist.get_world_size(), 16))
    torch.manual_seed(1 + RANK)

    is_ours = PLAN["side"] == "runtime"
    saves = (OurSaves if is_ours else DcpSaves)(model, optimizer, schedule, rows)
    step = saves.restore()
    stamp("restored", step)
    if not (saves.ballast[::4096] == 2 * step + RANK).all():
        raise RuntimeError("the ballast is not that of the restored step")

    for batch in saves.batches:
        step += 1
        fault = PLAN["faults"].get(str(step))
        if fault == "hang" and not is_ours:
            # From the beginning, this limit would also end ranks that wait for another's imports.
            limit = timedelta(seconds=PLAN["hang_limit_s"])
            dist.distributed_c10d._set_pg_timeout(limit, mesh.get_group())
        if fault not in (None, "kill"):
            strike(fault, step)
        tokens = batch.to(DEVICE)
        loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        time.sleep(GPU_TIME_S)
        if fault == "kill":
            strike(fault, step)  # After the last collective, rank 0 may get one step further.
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        saves.ballast[::4096] += 2
        loss.item()  # A step counts as finished only when the GPU has done its work.

        began = time.monotonic()
        saves.save(step, is_due=step in PLAN["written_steps"])
        stamp("saved", time.monotonic() - began)
        stamp("step", step)
        if saves.ballast.numel() and step in PLAN["written_steps"]:
            saves.wait()  # The few steps until the fault are too short for this write.

    saves.wait()
    stamp("weights", hash_weights(model))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
