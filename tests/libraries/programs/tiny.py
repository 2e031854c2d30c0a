"""What the programs share: a tiny random model, its tokenizer, some text, and a few helpers."""

import hashlib
import multiprocessing
import os
import signal
import subprocess

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

RANK = int(os.environ.get("RANK", "0"))
LOGGER = "runtime.integrations"
WORDS = ["<end>", "plus", "is", *map(str, range(13))]


def make_tokenizer(**options):
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<end>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="<end>", pad_token="<end>", **options
    )


def make_model(dropout=0.1):
    """Return the same model each time. With dropout, a resume must restore the generators too."""
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=len(WORDS),
        n_layer=1,
        n_head=2,
        n_embd=16,
        n_positions=256,
        bos_token_id=0,
        eos_token_id=0,
        resid_pdrop=dropout,
        embd_pdrop=dropout,
        attn_pdrop=dropout,
    )
    return transformers.GPT2LMHeadModel(config)


def make_mixture_of_experts():
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(
        "qwen3_moe",
        vocab_size=len(WORDS),
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=16,
        initializer_range=0.2,
    )
    return transformers.AutoModelForCausalLM.from_config(config, experts_implementation="eager")


@torch.no_grad()
def compute_logits(model):
    tokens = torch.arange(len(WORDS), device=model.device)[None]
    return model.eval()(tokens).logits.cpu()


def make_texts(count):
    return [f"{n % 7} plus {n % 5} is {n % 7 + n % 5}" for n in range(count)]


def make_rows(count):
    tokens = make_tokenizer()(make_texts(count), return_tensors="pt").input_ids
    return [{"input_ids": row, "labels": row} for row in tokens]


def hash_weights(model):
    digest = hashlib.sha256()
    for parameter in model.parameters():
        whole = parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter
        digest.update(whole.detach().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def signal_last_rank():
    """Send SIGTERM to this process if it is the last rank. The others hear nothing of it."""
    if int(os.environ.get("WORLD_SIZE", "1")) == RANK + 1:
        signal.raise_signal(signal.SIGTERM)


def signal_data_workers():
    """Have another process send SIGTERM to this rank's `DataLoader` workers, as Slurm does."""
    for worker in multiprocessing.active_children():
        subprocess.run(["sh", "-c", f"kill -TERM {worker.pid}"], check=True)
