"""The reward role scores answers. It also owns the queue of samples."""

from __future__ import annotations

from examples.grpo.learning import Sample
from examples.grpo.problems import score_answer
from examples.grpo.settings import Settings
from runtime import DataQueue, RoleGroup, current_worker, rpc

QUEUE = "samples"


class Reward:
    """A worker that is constructed once and then serves its `@rpc` methods until the job ends."""

    def __init__(self) -> None:
        settings = Settings(**current_worker().job_info.user_config)
        # The queue holds one step's samples for all trainers, so rollouts cannot run far ahead.
        size = len(RoleGroup("trainer")) * settings.groups * settings.group
        self.queue = DataQueue[Sample](QUEUE, is_master=True, size=size)

    @rpc
    def score(self, texts: list[str]) -> list[float]:
        return [score_answer(text) for text in texts]
