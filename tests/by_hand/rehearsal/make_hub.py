"""Write tiny models and datasets into a folder, under the names that the recipes load.

The libraries prefer a folder to the Hub's repository of that name, so the recipes need no change.
"""

import json
import sys
from importlib.resources import files
from pathlib import Path

import torch
from tokenizers.pre_tokenizers import ByteLevel
from transformers import AutoConfig, AutoModelForCausalLM, Qwen2Tokenizer

ARCHITECTURES = {
    "Qwen/Qwen2.5-0.5B": "qwen2",
    "Qwen/Qwen2.5-7B": "qwen2",
    "Qwen/Qwen2.5-7B-Instruct": "qwen2",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "llama",
}


def write_tokenizer(folder, chat_template):
    """Write a tokenizer of single bytes, and return the size of its vocabulary."""
    # Without its kernels vLLM always samples token 0, which here ends the answer.
    symbols = ["<|im_end|>", "<|im_start|>", "<|endoftext|>", *sorted(ByteLevel.alphabet())]
    vocabulary = {symbol: index for index, symbol in enumerate(symbols)}
    tokenizer = Qwen2Tokenizer(vocabulary, [], eos_token="<|im_end|>")
    tokenizer.add_tokens(["<|im_start|>"], special_tokens=True)
    tokenizer.chat_template = chat_template
    tokenizer.save_pretrained(folder)
    return len(symbols)


def write_model(folder, architecture):
    chat_template = (files("trl") / "chat_templates/qwen2_5.jinja").read_text()
    vocab_size = write_tokenizer(folder, chat_template)
    config = AutoConfig.for_model(
        architecture,
        vocab_size=vocab_size,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=1,
        num_key_value_heads=1,
        max_position_embeddings=4096,
        tie_word_embeddings="7B" not in folder.name,
        bos_token_id=None,
        eos_token_id=0,
    )
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)


def write_dataset(folder, rows):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))


def main(hub):
    torch.manual_seed(0)
    for name, architecture in ARCHITECTURES.items():
        write_model(hub / name, architecture)

    chats = []
    problems = []
    for number in range(1000):
        question = {"role": "user", "content": f"What follows {number}?"}
        answer = {"role": "assistant", "content": f"${number + 1}$"}
        chats.append({"messages": [question, answer]})
        # AsyncGRPOTrainer fills each step with tokens, so long prompts save requests.
        long_question = {"role": "user", "content": question["content"] * 80}
        problems.append({"prompt": [long_question], "solution": answer["content"]})
    write_dataset(hub / "trl-lib/Capybara", chats[:160])
    write_dataset(hub / "trl-lib/DeepMath-103K", problems)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
