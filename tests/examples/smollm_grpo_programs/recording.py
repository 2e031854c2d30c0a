"""The example's trainer, which also records the samples of each step in `step-N.json`.

While the file `hold-N` exists, it waits before step N, which lets a test act at a known moment.
"""

import json
import time
from pathlib import Path

import grpo
from trainer import Trainer

grpo.MAX_IMPORTANCE_RATIO = 1.05  # The tiny model changes too little to reach the real limit.


class RecordingTrainer(Trainer):
    def train_step(self, samples):
        step = self.state["step"] + 1
        if self.rank == 0:
            answers = [
                {"prompt": sample.prompt, "reward": sample.reward} | sample.completion._asdict()
                for sample in samples
            ]
            Path(f"step-{step}.json").write_text(json.dumps(answers))
            while Path(f"hold-{step}").exists():
                Path(f"held-{step}").touch()
                time.sleep(0.05)
        super().train_step(samples)
