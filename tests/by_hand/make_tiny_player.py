"""Write a tiny random Llama into the given folder, for runs on real vLLM without a download.

Moves such as "[7]" are single tokens, so it wins some games of `examples/verifiers_agent`.
"""

import sys

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast


def make_tokenizer():
    symbols = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {symbol: index for index, symbol in enumerate(symbols)}
    single_bytes = Tokenizer(models.BPE(vocabulary, []))
    single_bytes.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    single_bytes.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=single_bytes, eos_token="<end>")
    tokenizer.add_tokens([f"[{number}]" for number in range(1, 21)])
    tokenizer.chat_template = (
        "{% for message in messages %}{{ message.role }}:{{ message.content }}<end>{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% endif %}"
    )
    return tokenizer


def main(folder):
    tokenizer = make_tokenizer()
    tokenizer.save_pretrained(folder)

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=1,
        max_position_embeddings=4096,
        initializer_range=0.1,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    LlamaForCausalLM(config).save_pretrained(folder)


if __name__ == "__main__":
    main(sys.argv[1])
