"""The example's trainer and engine, which record what `audit.py` needs, and do nothing else."""

import logging
import os
import re
import zlib

import torch
import torch.distributed as dist

import runtime
from examples.grpo import engine, trainer
from tests.held.job import record
from tests.rl.services import AuditedTurn


def compute_checksum(tensors):
    flat = torch.cat([tensor.detach().flatten() for tensor in tensors])
    return zlib.crc32(flat.cpu().numpy().tobytes())


class SkipRecorder(logging.Handler):
    """Records the prompts that are put off or skipped, which a killed launcher would not show."""

    def emit(self, warning):
        skipped = re.match(r"the prompt (\d+) .* is (deferred|skipped)", warning.getMessage())
        if skipped:
            record("skip", prompt=int(skipped[1]))


class Engine(engine.Engine):
    def __init__(self):
        super().__init__()
        record("start", pid=os.getpid())

    @runtime.rpc
    async def generate(self, tokens, seed):
        turn = await super().generate(tokens, seed)
        checksum = compute_checksum(self.model.parameters())
        return AuditedTurn(turn.action, turn.log_prob, self.weights.version, checksum)


class Trainer(trainer.Trainer):
    def setup(self):
        super().setup()
        logger = logging.getLogger("runtime.datasets.rollouts")
        logger.setLevel(logging.DEBUG)  # Only the first prompt that is put off gets a warning.
        logger.addHandler(SkipRecorder())
        record("start", pid=os.getpid())

    def train(self, step, groups):
        before = self._compute_checksum()
        super().train(step, groups)
        after = self._compute_checksum()

        prompts = [group[0].prompt for group in groups]
        turns = [turn for group in groups for episode in group for turn in episode.turns]
        used_weights = sorted({(turn.version, turn.checksum) for turn in turns})
        prompts_by_rank = [None] * dist.get_world_size()
        dist.all_gather_object(prompts_by_rank, prompts)
        if dist.get_rank() == 0:
            record(
                "step",
                step=step,
                before=before,
                after=after,
                prompts_by_rank=prompts_by_rank,
                used_weights=used_weights,
                master=runtime.master().host,
            )

    def _compute_checksum(self):
        return compute_checksum(parameter.full_tensor() for parameter in self.model.parameters())
