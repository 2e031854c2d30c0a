"""Write a tiny random Qwen3 to `model/`, and prompts and a random reward in verl's form."""

import sys
from pathlib import Path

import pandas
import torch
from make_hub import write_tokenizer
from transformers import AutoConfig, AutoModelForCausalLM

CHAT_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
REWARD = "import random\n\n\ndef compute_score(*_, **__):\n    return random.random()\n"


def main(folder):
    write_tokenizer(folder / "model", CHAT_TEMPLATE)
    torch.manual_seed(0)
    config = AutoConfig.for_model(
        "qwen3",
        vocab_size=320,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        head_dim=32,
        max_position_embeddings=128,
        bos_token_id=None,
        eos_token_id=0,
    )
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder / "model")

    rows = [
        {
            "data_source": "numbers",
            "prompt": [{"role": "user", "content": f"What follows {number}?"}],
            "reward_model": {"style": "rule", "ground_truth": str(number + 1)},
            "extra_info": {"index": number},
        }
        for number in range(64)
    ]
    pandas.DataFrame(rows).to_parquet(folder / "train.parquet")
    pandas.DataFrame(rows[:4]).to_parquet(folder / "test.parquet")
    (folder / "reward.py").write_text(REWARD)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
