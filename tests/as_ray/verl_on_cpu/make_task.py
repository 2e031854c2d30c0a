"""Write a tiny random Llama to `model/` and some prompts to `prompts.parquet`."""

import pandas
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

LETTERS = "abcdefghijklm"
WORDS = ["<pad>", "<eos>", "<unk>", *LETTERS]
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message['content'] }} {% endfor %}"
    "{% if add_generation_prompt %}m {% endif %}"
)
PROMPT_COUNT = 64


def make_tokenizer():
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    words = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(
        tokenizer_object=words,
        pad_token="<pad>",
        eos_token="<eos>",
        unk_token="<unk>",
        chat_template=CHAT_TEMPLATE,
    )


def make_model():
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(WORDS),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=64,
        pad_token_id=WORDS.index("<pad>"),
        eos_token_id=WORDS.index("<eos>"),
        bos_token_id=None,
    )
    return LlamaForCausalLM(config)


def make_row(index):
    first_letter = LETTERS[index % len(LETTERS)]
    return {
        "data_source": "letters",
        "prompt": [{"role": "user", "content": f"{first_letter} b c"}],
        "reward_model": {"style": "rule", "ground_truth": "a"},
        "extra_info": {"index": index},
    }


def write_task(folder):
    make_tokenizer().save_pretrained(folder / "model")
    make_model().save_pretrained(folder / "model")
    rows = [make_row(index) for index in range(PROMPT_COUNT)]
    pandas.DataFrame(rows).to_parquet(folder / "prompts.parquet")
