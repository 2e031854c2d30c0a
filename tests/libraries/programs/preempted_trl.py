"""Fine-tune a LoRA adapter with TRL as the manual shows it, with pauses for the test to look."""

import pausing
import tiny
from transformers import TrainerCallback
from with_transformers import make_sft_trainer

from runtime.integrations.transformers import RuntimeTrainerCallback, find_last_checkpoint


class Pauses(TrainerCallback):
    def __init__(self):
        self.steps = []
        self.evaluated_batches = 0

    def on_step_end(self, args, state, control, **_):
        self.steps.append(state.global_step)

    def on_log(self, args, state, control, logs, **_):
        logs |= {"sample": "1 plus 2", "histogram": [1, 2], "nothing": None, "step": -1}

    def on_prediction_step(self, args, state, control, **_):
        self.evaluated_batches += 1
        if self.evaluated_batches == 2:
            pausing.pause_until_signalled()

    def on_save(self, args, state, control, **_):
        pausing.pause_until_released()


def train():
    trainer = make_sft_trainer("out")
    pauses = Pauses()
    trainer.add_callback(pauses)

    trainer.add_callback(RuntimeTrainerCallback())
    trainer.train(resume_from_checkpoint=find_last_checkpoint(trainer.args.output_dir))
    trainer.save_model("adapter")
    return {"steps": pauses.steps, "weights": tiny.hash_weights(trainer.model)}
