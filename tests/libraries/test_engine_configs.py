"""Check that tensors get the names of their files with a config that an engine has rewritten."""

import pytest
import torch
import transformers
from safetensors.torch import load_file

from runtime.base.tensors.file_names import FileNameConverter

DEEPSEEK_SIZES = {
    "vocab_size": 16,
    "hidden_size": 16,
    "intermediate_size": 8,
    "moe_intermediate_size": 8,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "n_routed_experts": 2,
    "num_experts_per_tok": 1,
    "first_k_dense_replace": 1,
    "kv_lora_rank": 8,
    "q_lora_rank": 8,
    "max_position_embeddings": 64,
}
YARN = {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 32}


@pytest.mark.parametrize(
    ("model_type", "rope_type"),
    [("deepseek_v2", "deepseek_yarn"), ("deepseek_v3", "deepseek_llama_scaling")],
)
def test_experts_are_converted_after_vllm_has_renamed_the_rope(
    model_type, rope_type, tmp_path, monkeypatch
):
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # Its thread would outlive the test.
    config = transformers.AutoConfig.for_model(
        model_type, rope_parameters=dict(YARN), **DEEPSEEK_SIZES
    )
    model = transformers.AutoModelForCausalLM.from_config(config)
    model.save_pretrained(tmp_path)
    # This config names no files. So `hf_overrides` and a pinned revision can make no difference.
    engine_config = model.config
    engine_config.rope_parameters["rope_type"] = rope_type

    converter = FileNameConverter(engine_config)
    converted = dict(converter.convert(list(model.state_dict().items())))

    in_files = load_file(tmp_path / "model.safetensors")
    torch.testing.assert_close(converted, in_files, rtol=0, atol=0)
    assert engine_config.rope_parameters["rope_type"] == rope_type
