"""Export with a config in the ways that the sweep of architectures does not try."""

import json
from pathlib import Path
from unittest import mock

import pytest
import torch
import transformers
from safetensors.torch import load_file

import runtime
from runtime import cli
from runtime.checkpoint import module_notes

MIXTURE = {
    "vocab_size": 32,
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_experts": 2,
    "num_experts_per_tok": 1,
    "moe_intermediate_size": 6,
    "tie_word_embeddings": True,
}


class OwnMixture(transformers.Qwen3MoeForCausalLM):
    """Stands for a user's subclass, whose name no engine knows."""


class RewardModel(transformers.Qwen3MoePreTrainedModel):
    def __init__(self, config):
        super().__init__(config)
        self.model = transformers.Qwen3MoeModel(config)
        self.head = torch.nn.Linear(config.hidden_size, 1)
        self.post_init()


def read_weights(folder):
    files = Path(folder).glob("*.safetensors")
    return {name: tensor for file in files for name, tensor in load_file(file).items()}


def read_config(folder):
    return json.loads(Path(folder, "config.json").read_text())


def assert_same_weights(folder, expected_folder):
    torch.testing.assert_close(read_weights(folder), read_weights(expected_folder), rtol=0, atol=0)


def check_exports_with_a_config():
    if runtime.current_worker().actor_info.rank != 0:
        return
    config = transformers.Qwen3MoeConfig(**MIXTURE)
    model = OwnMixture(config)
    plain = transformers.Qwen3MoeForCausalLM(transformers.Qwen3MoeConfig(**MIXTURE))
    plain.load_state_dict(model.state_dict())
    plain.save_pretrained("published")

    checkpoints = runtime.CheckpointManager("mixture-steps")
    agent = torch.nn.ModuleDict({"value": torch.nn.Linear(2, 2), "policy": model})
    # The head comes first here, but the files have the embeddings to which it is tied.
    weights = dict(reversed(model.state_dict().items()))
    checkpoints.save({"agent": agent, "weights": weights}, 1, alone=True)

    check_the_step_knows_the_class(checkpoints, config)
    check_the_command_takes_a_folder()
    check_a_dict_needs_the_class_in_its_config(checkpoints, config)
    check_other_configs_are_refused(checkpoints)
    check_exports_without_a_config(checkpoints)
    check_a_changed_config_is_kept_as_old(checkpoints)
    check_steps_without_a_config_are_refused_if_they_need_one(plain)
    check_a_class_of_the_users(checkpoints)


def check_the_step_knows_the_class(checkpoints, config):
    checkpoints.export("policy", key="agent.policy", config=config)
    assert_same_weights("policy", "published")
    assert read_config("policy") == read_config("published")
    assert config.architectures is None, "the user's config was changed"


def check_the_command_takes_a_folder():
    """The base model was published in FP8, and has been trained in float32."""
    quantized = read_config("published") | {"quantization_config": {"quant_method": "fp8"}}
    Path("fp8-base").mkdir()
    Path("fp8-base/config.json").write_text(json.dumps(quantized))

    command = "ckpt export mixture-steps shards/ --key agent.policy --config fp8-base"
    assert cli.main([*command.split(), "--dtype=bfloat16", "--max-shard-size=1KB"]) == 0
    expected = {name: tensor.bfloat16() for name, tensor in read_weights("published").items()}
    torch.testing.assert_close(read_weights("shards"), expected, rtol=0, atol=0)
    assert read_config("shards") == read_config("published") | {"dtype": "bfloat16"}


def check_a_dict_needs_the_class_in_its_config(checkpoints, config):
    with pytest.raises(runtime.MisuseError, match=r"set config\.architectures"):
        checkpoints.export("from-dict", key="weights", config=config)
    checkpoints.export("from-dict", key="weights", config="published")
    assert_same_weights("from-dict", "published")


def check_other_configs_are_refused(checkpoints):
    shallow = transformers.Qwen3MoeConfig(**MIXTURE | {"num_hidden_layers": 1})
    shallow.save_pretrained("fewer-layers")
    refusals = [
        (transformers.Qwen3MoeConfig(**MIXTURE | {"vocab_size": 40}), r"the shape \[32, 16\], but"),
        (transformers.Qwen3MoeConfig(**MIXTURE | {"num_hidden_layers": 3}), "model.layers.2"),
        (transformers.Qwen3MoeConfig(**MIXTURE | {"tie_word_embeddings": False}), "lm_head"),
        ("fewer-layers", "the config has fewer layers"),
        ("mixture-steps", "has no config.json of a model"),
        ("no/such/folder/", "there is no folder"),
        (MIXTURE, "has to be a config of transformers"),
    ]
    for config, message in refusals:
        with pytest.raises(runtime.MisuseError, match=message):
            checkpoints.export("refused", key="agent.policy", config=config)
    with pytest.raises(runtime.MisuseError, match="a config is for a folder"):
        checkpoints.export("refused.safetensors", key="agent.policy", config="published")
    assert not list(Path().glob("refused*"))


def check_a_changed_config_is_kept_as_old(checkpoints):
    edits = {
        "config.json": {"max_position_embeddings": 77},
        "generation_config.json": {"eos_token_id": [2, 7]},
    }

    def read_configs(folder, suffix=""):
        return {name: json.loads(Path(folder, name + suffix).read_text()) for name in edits}

    def edit_configs():
        for name, settings in edited.items():
            Path("used", name).write_text(json.dumps(settings))

    for _ in range(2):
        checkpoints.export("used", key="agent.policy")
    assert not list(Path("used").glob("*.old"))
    own = read_configs("used")
    edited = {name: own[name] | edits[name] for name in edits}

    edit_configs()
    checkpoints.export("used", key="agent.policy")
    assert (read_configs("used"), read_configs("used", ".old")) == (own, edited)

    edit_configs()
    for folder, key in [("used", "agent.policy"), ("edited-dict", "weights")]:
        checkpoints.export(folder, key=key, config="used")
        assert read_configs(folder) == edited

    with pytest.raises(runtime.MisuseError, match="the config of another model"):
        checkpoints.export("used", key="agent.value")
    assert_same_weights("used", "published")


def check_exports_without_a_config(checkpoints):
    checkpoints.export("value", key="agent.value")
    assert not Path("value/config.json").exists()
    for key in ("weights", "agent"):
        with pytest.raises(runtime.MisuseError, match="does not name the model's class"):
            checkpoints.export("refused", key=key)
    checkpoints.export("plain", key="agent.policy")
    assert_same_weights("plain", "published")
    assert read_config("plain") == read_config("published")


def check_steps_without_a_config_are_refused_if_they_need_one(mixture):
    sizes = {"vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    models = {
        "fused": mixture,
        "renamed": transformers.GPTNeoXForCausalLM(transformers.GPTNeoXConfig(**sizes)),
        "plain": transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)),
    }
    checkpoints = runtime.CheckpointManager("steps-of-0.34")
    with mock.patch.object(module_notes, "_add_configs", lambda cached: cached.note):
        checkpoints.save(models, 1, alone=True)
    for key in ("fused", "renamed"):
        with pytest.raises(runtime.MisuseError, match=r"pass config=model\.config"):
            checkpoints.export("refused", key=key)
    checkpoints.export("llama", key="plain", dtype=torch.bfloat16)

    models["plain"].resize_token_embeddings(12)
    checkpoints.save(models, 2, alone=True)
    checkpoints.export("llama", key="plain")
    assert read_config("llama")["vocab_size"] == 12


def check_a_class_of_the_users(checkpoints):
    base = MIXTURE | {"architectures": ["Qwen3MoeForCausalLM"]}
    dense = RewardModel(transformers.Qwen3MoeConfig(**base, mlp_only_layers=[0, 1]))
    mixture = RewardModel(transformers.Qwen3MoeConfig(**base))
    checkpoints.save({"dense": dense, "mixture": mixture}, 2, alone=True)

    checkpoints.export("reward", key="dense", config=dense.config)
    dense.save_pretrained("published-reward")
    assert_same_weights("reward", "published-reward")
    assert read_config("reward") == read_config("published-reward")
    checkpoints.export("plain-reward", key="dense")
    assert transformers.AutoConfig.from_pretrained("plain-reward").mlp_only_layers == [0, 1]
    for config in (None, mixture.config):
        with pytest.raises(runtime.MisuseError, match="only the model's own class can write"):
            checkpoints.export("refused", key="mixture", config=config)
