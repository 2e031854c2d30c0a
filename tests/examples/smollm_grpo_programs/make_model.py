"""Write a tiny random Llama with a tokenizer of single characters into the given folder."""

import string
import sys

import torch
from tokenizers import Tokenizer, decoders, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

folder = sys.argv[1]
symbols = ["<end>", *string.ascii_letters, *string.digits, *"[]:"]
characters = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(symbols)}, []))
characters.decoder = decoders.Fuse()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=characters, eos_token="<end>")
tokenizer.chat_template = (
    "{% for message in messages %}[{{ message.content }}]{% endfor %}"
    "{% if add_generation_prompt %}:{% endif %}"
)
tokenizer.save_pretrained(folder)

torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=len(symbols),
    hidden_size=16,
    intermediate_size=32,
    num_hidden_layers=2,
    num_attention_heads=2,
    initializer_range=0.1,
    attention_dropout=0.5,
    tie_word_embeddings=True,
    bos_token_id=None,
    eos_token_id=0,
)
model = LlamaForCausalLM(config).to(torch.bfloat16)
# The example must not sample with any of these.
model.generation_config.update(do_sample=True, top_k=2, top_p=0.1, repetition_penalty=5.0)
model.save_pretrained(folder)
