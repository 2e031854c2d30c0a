"""Train a few steps of GRPO against `vllm serve`, and check that the server keeps up.

Without a GPU, TRL's own transfer of the weights is replaced by the plug-in's.
"""

import os

from datasets import Dataset
from transformers import HfArgumentParser
from transformers.trainer_utils import get_last_checkpoint
from trl import GRPOConfig, GRPOTrainer
from trl.generation.vllm_client import VLLMClient

import runtime
from runtime.integrations.vllm import VllmWeightReceiver

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OPTIONS = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "max_steps": 4,
    "learning_rate": 1e-4,
    "per_device_train_batch_size": 4,
    "num_generations": 4,
    "max_completion_length": 8,
    "logging_steps": 1,
    "save_steps": 2,
    "disable_tqdm": True,
    "report_to": "none",
}


def reward_length(completions, **_):
    return [float(len(completion)) for completion in completions]


def main():
    parser = HfArgumentParser(GRPOConfig)
    parser.set_defaults(**OPTIONS, vllm_server_base_url=os.environ["SERVER_URL"])
    (config,) = parser.parse_args_into_dataclasses()

    VLLMClient.init_communicator = lambda self, device: None
    dataset = Dataset.from_dict({"prompt": ["The sea is", "My dog likes", "One day", "We saw"]})
    trainer = GRPOTrainer(MODEL, reward_length, config, train_dataset=dataset)
    sender = runtime.WeightSender("policy", trainer.model)
    receiver = VllmWeightReceiver("policy", config.vllm_server_base_url)

    def sync_weights():
        sender.publish(trainer.state.global_step)
        print("CHECK the server has version", receiver.update())

    trainer.vllm_generation.sync_weights = sync_weights
    trainer.train(resume_from_checkpoint=get_last_checkpoint(config.output_dir))

    metric = "sampling/sampling_logp_difference/max"
    gaps = [entry[metric] for entry in trainer.state.log_history if metric in entry]
    print("CHECK the largest gaps between the server's and the trainer's log-probabilities:", gaps)
    assert len(gaps) == config.max_steps
    assert max(gaps) < 2e-3


if __name__ == "__main__":
    main()
