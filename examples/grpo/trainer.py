"""The trainers own the prompts, and read the agents' episodes as they would read a data loader."""

from __future__ import annotations

from contextlib import suppress
from statistics import mean

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import runtime
from examples.common.devices import choose_own_device, print_device
from examples.grpo.boxes import Episode
from examples.grpo.policy import Policy, compute_loss


class Trainer:
    """One rank of the FSDP2 gang. After a failure, all ranks run again from the beginning."""

    def setup(self) -> None:
        self.config = runtime.current_worker().job_info.user_config
        self.agents = runtime.RoleGroup("agent").options(timeout=self.config["prompt_timeout"])
        # If the evaluator dies, its next process gets the call again.
        self.evaluator = runtime.RoleGroup("evaluator").options(retry=3, idempotent=True)
        self.evaluations: list[runtime.Future[None]] = []
        torch.manual_seed(0)
        mesh = init_device_mesh(choose_own_device().type, (dist.get_world_size(),))
        self.model = fully_shard(Policy(), mesh=mesh)
        print_device(self.model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), self.config["learning_rate"])

    def run(self) -> None:
        config = self.config
        batches = runtime.data.rollouts(
            range(config["prompts"]),
            self.agents,
            "play_group",
            global_batch_size=config["prompts_per_step"],
            max_staleness=config["max_staleness"],
            prefetch=config["prefetch"],
            epochs=config["epochs"],
            shuffle=True,
        )
        state = {"model": self.model, "optimizer": self.optimizer, "data": batches, "step": 0}
        checkpoints = runtime.CheckpointManager(config["out"])
        with suppress(FileNotFoundError):  # the first run
            checkpoints.restore(state)
        weights = runtime.WeightSender("policy", self.model)
        weights.publish(state["step"])
        self.start_evaluation(state["step"])
        self.wait_for_evaluations()  # The baseline is to measure these weights alone.

        for step, groups in enumerate(batches, start=state["step"] + 1):
            self.train(step, groups)
            weights.publish(step)
            state["step"] = step
            checkpoints.save(state, step, durable=step % config["write_every"] == 0)
            if step % config["evaluate_every"] == 0:
                self.start_evaluation(step)
        self.wait_for_evaluations()  # The job ends with its trainers.
        checkpoints.wait_sync()

    def train(self, step: int, groups: list[list[Episode]]) -> None:
        """Take one optimizer step. Every rank gets all groups, and trains on its share."""
        ranks = dist.get_world_size()
        share = groups[dist.get_rank() :: ranks]
        # FSDP2 averages over the ranks, whose shares may differ in size.
        loss = compute_loss(self.model, share) * ranks / len(groups)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        reward = mean(episode.reward for group in groups for episode in group)
        runtime.current_worker().report(step=step, reward=reward)

    def start_evaluation(self, step: int) -> None:
        if dist.get_rank() == 0:
            self.evaluations.append(self.evaluator.call_any("evaluate", step))

    def wait_for_evaluations(self) -> None:
        while self.evaluations:
            self.evaluations.pop(0).result()
