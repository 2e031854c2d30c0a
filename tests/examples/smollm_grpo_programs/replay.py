"""Repeat a run of the example from its recorded answers, in the plainest way, and compare.

There is one process, one sample in each pass, no padding and no sharding. The arguments are the
pretrained model's folder, and the relative error that is allowed.
"""

import json
import sys
import tomllib
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import runtime

LIBRARY_TOP_K = 50

config = tomllib.loads(Path("job.toml").read_text())["config"]
pretrained = sys.argv[1]
tolerance = float(sys.argv[2])
answers = [json.loads(line) for line in Path("answers.jsonl").read_text().splitlines()]
trained = [answer for answer in answers if "held_out" not in answer]

exported, report = AutoModelForCausalLM.from_pretrained("out/model", output_loading_info=True)
assert not any(report.values()), report
assert exported.dtype == torch.float32
assert exported.lm_head.weight is exported.model.embed_tokens.weight
assert exported.generation_config.top_k == 2
tokenizer = AutoTokenizer.from_pretrained("out/model")


def run_model(model, answer):
    """Return the tokens of an answer, and the logits that predict them."""
    prompt = tokenizer.apply_chat_template(
        answer["messages"], add_generation_prompt=True, return_dict=False
    )
    completion = tokenizer.encode(answer["text"]) + [tokenizer.eos_token_id] * answer["finished"]
    logits = model(torch.tensor([prompt + completion])).logits[0, len(prompt) - 1 : -1]
    return torch.tensor(completion), logits


def assert_close(actual, expected, what):
    """Compare two lists of tensors as two long vectors."""
    actual = torch.cat([tensor.flatten() for tensor in actual])
    expected = torch.cat([tensor.flatten() for tensor in expected])
    error = (actual - expected).norm() / expected.norm()
    assert error < tolerance, f"{what} differ by {error}"


model = AutoModelForCausalLM.from_pretrained(pretrained, dtype=torch.float32)
initial = {name: weight.detach().clone() for name, weight in model.named_parameters()}
optimizer = torch.optim.AdamW(model.parameters(), lr=config["learning_rate"], weight_decay=0)
samples_per_step = config["prompts_per_step"] * config["group_size"]
worst_rank = 0
norms = []
for step in range(1, trained[-1]["step"] + 1):
    # A step that was broken off has left some answers before those that were trained on.
    batch = [answer for answer in trained if answer["step"] == step][-samples_per_step:]
    rewards = torch.tensor([answer["reward"] for answer in batch]).view(-1, config["group_size"])
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
    losses = []
    for answer, advantage in zip(batch, advantages.flatten(), strict=True):
        tokens, logits = run_model(model, answer)
        log_probs = (logits / config["temperature"]).log_softmax(-1)
        drawn = log_probs[range(len(tokens)), tokens]
        worst_rank = max(worst_rank, int((log_probs > drawn[:, None]).sum(1).max()))
        losses.append(-advantage * (drawn - drawn.detach()).exp())
    torch.cat(losses).mean().backward()
    norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0))
    optimizer.step()
    optimizer.zero_grad()

assert {answer["finished"] for answer in trained} == {True, False}
assert worst_rank > LIBRARY_TOP_K, "the samples did not come from the whole distribution"
assert_close(
    [weight - initial[name] for name, weight in exported.named_parameters()],
    [weight - initial[name] for name, weight in model.named_parameters()],
    "the changes of the weights",
)

# Adam's steps hide the scale of the loss. Its moments show it, unless all steps were clipped.
assert min(norms) < 1.0, norms
saved = runtime.CheckpointManager("out/checkpoints").restore()["optimizer"]["state"]
assert_close(
    [moments["exp_avg"] for moments in saved.values()],
    [optimizer.state[weight]["exp_avg"] for weight in model.parameters()],
    "Adam's moments",
)

# The generators' last answers are the greedy ones of the exported model.
for answer in answers[-3:]:
    tokens, logits = run_model(exported, answer)
    shortfall = logits.max(1).values - logits[range(len(tokens)), tokens]
    assert shortfall.max() < tolerance, answer
print(f"replayed {len(norms)} steps")
