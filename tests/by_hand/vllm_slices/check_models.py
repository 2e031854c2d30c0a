"""Compare sharded updates of vLLM's real models with a load from files, bit for bit.

    python -m tests.by_hand.vllm_cpu.run python tests/by_hand/vllm_slices/check_models.py [CHECK...]

Two FSDP2 ranks send to four tensor-parallel ranks, on the CPU.
"""

import os
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from functools import partial

import torch
from models import ARCHITECTURES, ENVIRONMENT
from roles import Rank, Trainer

import runtime

WAIT_S = 900
MAX_SLICED_RATIO = 1.1
"""The most bytes that a rank may fetch for each that it holds."""


class Rig:
    def __init__(self, run, root):
        self.run = run
        self.root = root
        self.version = 0

    def call(self, role, method, *args, **kwargs):
        return list(self.run.group(role).call(method, *args, **kwargs).result(WAIT_S))

    def publish(self, **options):
        self.version += 1
        self.folder = f"{self.root}/{self.version}"
        self.call("trainer", "publish", self.architecture, self.version, self.folder, **options)

    def start(self, architecture, **options):
        """Load a new model from files, and give it its first update, which is whole."""
        self.architecture = architecture
        self.publish()
        self.call("rollout", "load", self.folder, **options)
        assert min(self.update()) > 2

    def update(self, by_gloo=False, **options):
        """Move a new version, check all parameters, and return each rank's ratio of bytes."""
        self.publish(**options)
        ratios = self.call("rollout", "update", self.version, by_gloo)
        differences = self.call("rollout", "list_differences", self.folder)
        assert not any(differences), differences
        assert all(self.call("rollout", "read", "is_whole"))
        print("  equal; fetched / held:", *(f"{ratio:.3f}" for ratio in ratios), flush=True)
        return ratios

    def update_sliced(self, **options):
        ratios = self.update(**options)
        assert max(ratios) <= MAX_SLICED_RATIO, self.call("rollout", "read", "why_not_sharded")

    def kill_in_update(self, role):
        """Kill a rank of `role` between two rounds of a sliced update, and await its restart."""
        old_pids = self.call(role, "get_pid")
        self.publish()
        with suppress(runtime.RuntimeFault):
            self.call("rollout", "update", self.version, by_gloo=True, victim=old_pids[1])
            raise AssertionError("the update has succeeded")
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            with suppress(runtime.RuntimeFault):
                if set(old_pids).isdisjoint(self.call(role, "get_pid")):
                    return
            time.sleep(1)
        raise AssertionError(f"{role} was not restarted")


def check_architecture(architecture, rig, **options):
    rig.start(architecture, **options)
    rig.update_sliced()
    rig.update_sliced(by_gloo=True)


def check_changes(rig):
    rig.start("llama")
    rig.call("rollout", "discard_weights")
    rig.update_sliced()

    rig.call("rollout", "move_a_parameter_of_rank_0")
    moved, *others = rig.update(by_gloo=True)
    assert moved > MAX_SLICED_RATIO >= max(others)
    rig.update_sliced()

    assert min(rig.update(dtype=torch.float32)) > 4
    assert max(rig.update(dtype=torch.float32)) <= 2 * MAX_SLICED_RATIO


def check_without_plan(rig):
    rig.start("llama", reload_mode="layerwise")
    assert min(rig.update()) > 2
    assert "layerwise" in rig.call("rollout", "read", "why_not_sharded")[0]

    rig.start("qwen2")
    for _ in range(2):
        assert min(rig.update(unties=True)) > 2
    assert "ties embeddings" in rig.call("rollout", "read", "why_not_sharded")[0]


def check_killed_sender(rig):
    rig.start("qwen3_moe")
    rig.kill_in_update("trainer")
    assert not any(rig.call("rollout", "read", "is_whole"))
    rig.update_sliced(by_gloo=True)


def check_killed_receiver(rig):
    rig.start("llama")
    trainers = rig.call("trainer", "get_pid")
    rig.kill_in_update("rollout")
    check_architecture("llama", rig)
    assert rig.call("trainer", "get_pid") == trainers


CHECKS = {
    **{name: partial(check_architecture, name) for name in ARCHITECTURES},
    "expert_parallel": partial(check_architecture, "qwen3_moe", enable_expert_parallel=True),
    "changes": check_changes,
    "without_plan": check_without_plan,
    "killed_sender": check_killed_sender,
    "killed_receiver": check_killed_receiver,
}


def main(names):
    if not set(names) <= CHECKS.keys():
        sys.exit(f"the checks are: {' '.join(CHECKS)}")
    os.environ.update(ENVIRONMENT)
    builder = runtime.JobBuilder()
    builder.role("trainer").train(Trainer).total(2).restart().not_driver()
    builder.role("rollout").train(Rank).total(4).restart().not_driver()
    failed = []
    with tempfile.TemporaryDirectory() as root, runtime.start(builder.build()) as run:
        rig = Rig(run, root)
        for name in names:
            print(f"check {name}", flush=True)
            try:
                CHECKS[name](rig)
            except Exception:
                traceback.print_exc()
                failed.append(name)
    if failed:
        sys.exit(f"FAILED: {' '.join(failed)}")
    print("all checks have passed")


if __name__ == "__main__":
    main(sys.argv[1:] or list(CHECKS))
