"""Run the example's trainer, and kill its last rank at the start of the third step, once."""

import os
import signal

from transformers import LlamaForCausalLM

import trainer
from counting import make_batch


def make_batch_or_die(step):
    if (step, os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == (3, "3", "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    return make_batch(step)


def train(config):
    trainer.make_batch = make_batch_or_die
    trainer.train(config)

    # This process has imported transformers already, which would take the test seconds.
    if os.environ["RANK"] == "0":
        exported = LlamaForCausalLM.from_pretrained(f"{config['out']}/model")
        batch = make_batch(0)
        print("the export's loss is", exported(batch, labels=batch).loss.item())
