"""What FSDP2 has trained is exported, and transformers loads it."""

import pytest
import torch
from safetensors.torch import load_file

from runtime import CheckpointManager
from runtime.cli import main

TRAIN = """
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, LlamaConfig, MixtralConfig

import runtime

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2,))
sizes = dict(
    vocab_size=33,
    hidden_size=16,
    intermediate_size=24,
    num_hidden_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
)
configs = {
    "llama": LlamaConfig(**sizes, tie_word_embeddings=True),
    "mixtral": MixtralConfig(**sizes, num_local_experts=3),
}
models = {}
for name, config in configs.items():
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    if dist.get_rank() == 0:
        config.save_pretrained(name)
    for layer in model.model.layers:
        fully_shard(layer, mesh=mesh)
    models[name] = fully_shard(model, mesh=mesh)

    tokens = torch.arange(8)[None]
    model(tokens, labels=tokens).loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    whole = {key: value.full_tensor() for key, value in model.state_dict().items()}
    if dist.get_rank() == 0:
        torch.save(whole, f"{name}.pt")

checkpoints = runtime.CheckpointManager("saved")
checkpoints.save({"app": models}, 1)
checkpoints.export("mixtral", key="app.mixtral", dtype=torch.bfloat16)
dist.destroy_process_group()
"""


@pytest.mark.timeout(240)
def test_from_pretrained_loads_a_tied_llama_and_a_mixtral(write, launch, tmp_path, monkeypatch):
    write("train.py", TRAIN)
    shared = "torch.distributed.fsdp,transformers.models.llama.modeling_llama"
    job = launch("-n", "2", "--preload", f"tests.support.without_torchao,{shared}", "train.py")
    # Imported here, while the job does the same. A progress bar would leave a thread behind.
    from transformers import AutoModelForCausalLM

    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)
    assert job.wait(180) == 0, job.err
    monkeypatch.chdir(tmp_path)

    options = ["--key", "app.llama", "--dtype", "bfloat16", "--max-shard-size", "4KB"]
    assert main(["ckpt", "export", "saved", "llama", *options]) == 0
    for name in ("llama", "mixtral"):
        model, problems = AutoModelForCausalLM.from_pretrained(
            name, dtype=torch.bfloat16, output_loading_info=True
        )
        assert not any(problems.values())
        trained = {key: value.bfloat16() for key, value in torch.load(f"{name}.pt").items()}
        torch.testing.assert_close(dict(model.state_dict()), trained, rtol=0, atol=0)

    assert "lm_head" not in (tmp_path / "llama/model.safetensors.index.json").read_text()


def test_the_method_takes_the_last_save_and_no_older_step_in_its_place(tmp_path):
    checkpoints = CheckpointManager(tmp_path / "saved")
    checkpoints.save({"weight": torch.zeros(2)}, step=9)
    checkpoints.save({"weight": torch.ones(2)}, step=2)
    checkpoints.export(tmp_path / "model-1.5b")
    assert load_file(tmp_path / "model-1.5b/model.safetensors")["weight"].all()

    checkpoints.save({"weight": torch.full([2], 3.0)}, step=3, durable=False)
    checkpoints.export(tmp_path / "model.pt")
    assert torch.load(tmp_path / "model.pt")["weight"].tolist() == [3, 3]
    checkpoints.export(tmp_path / "model.pt", step=9)
    assert not torch.load(tmp_path / "model.pt")["weight"].any()
