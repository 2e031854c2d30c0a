"""Repeat a run of the example from its recorded answers, in the plainest way, and compare.

There is one process, one sample in each pass, no padding and no sharding. The arguments are the
pretrained model's folder, and the relative error that is allowed.
"""

import copy
import json
import sys
import tomllib
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import runtime

LIBRARY_TOP_K = 50
MAX_RATIO = 1.05  # as in recording.py
PROBLEMS = 12

config = tomllib.loads(Path("job.toml").read_text())["config"]
pretrained = sys.argv[1]
tolerance = float(sys.argv[2])
steps = len(list(Path().glob("step-*.json")))
batches = [json.loads(Path(f"step-{step + 1}.json").read_text()) for step in range(steps)]
trained = [answer for batch in batches for answer in batch]

exported, report = AutoModelForCausalLM.from_pretrained("out/model", output_loading_info=True)
assert not any(report.values()), report
assert exported.dtype == torch.float32
assert exported.lm_head.weight is exported.model.embed_tokens.weight
assert exported.generation_config.top_k == 2
tokenizer = AutoTokenizer.from_pretrained("out/model")


def run_model(model, prompt, tokens):
    """Return the logits that predict `tokens`."""
    return model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]


def score(model, answer):
    """Return the log-probabilities of an answer's tokens, and those of the whole vocabulary."""
    tokens = answer["tokens"]
    logits = run_model(model, answer["prompt"], tokens)
    log_probs = (logits / config["temperature"]).log_softmax(-1)
    return log_probs[range(len(tokens)), tokens], log_probs


def assert_close(actual, expected, what):
    """Compare two lists of tensors as two long vectors."""
    actual = torch.cat([tensor.flatten() for tensor in actual])
    expected = torch.cat([tensor.flatten() for tensor in expected])
    error = (actual - expected).norm() / expected.norm()
    assert error < tolerance, f"{what} differ by {error}"


model = AutoModelForCausalLM.from_pretrained(pretrained, dtype=torch.float32)
initial = {name: weight.detach().clone() for name, weight in model.named_parameters()}
optimizer = torch.optim.AdamW(model.parameters(), lr=config["learning_rate"], weight_decay=0)
versions = []
ages = []
worst_rank = 0
highest_ratio = 0
norms = []
for batch in batches:
    versions.insert(0, copy.deepcopy(model).requires_grad_(False))
    rewards = torch.tensor([answer["reward"] for answer in batch]).view(-1, config["group_size"])
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
    losses = []
    for answer, advantage in zip(batch, advantages.flatten(), strict=True):
        # The generator's log-probabilities must be those of a version that is recent enough.
        reported = torch.tensor(answer["log_probs"])
        gaps = [(score(version, answer)[0] - reported).abs().mean() for version in versions]
        assert min(gaps[: config["max_staleness"] + 1]) < tolerance, gaps
        ages.append(gaps.index(min(gaps)))

        drawn, log_probs = score(model, answer)
        worst_rank = max(worst_rank, int((log_probs > drawn[:, None]).sum(1).max()))
        ratios = (drawn - reported).exp()
        highest_ratio = max(highest_ratio, ratios.max().item())
        # The gradient of a ratio is that of the log-probability, times the ratio.
        losses.append(-advantage * ratios * (MAX_RATIO / ratios.detach()).clamp(max=1))
    torch.cat(losses).mean().backward()
    norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0))
    optimizer.step()
    optimizer.zero_grad()

first_epoch = trained[:: config["group_size"]][:PROBLEMS]
assert len({tuple(answer["prompt"]) for answer in first_epoch}) == len(first_epoch)
assert max(ages) > 0, "no sample was stale"
assert highest_ratio > MAX_RATIO, "no ratio was truncated"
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
for line in Path("held_out.jsonl").read_text().splitlines()[-3:]:
    answer = json.loads(line)
    prompt = tokenizer.apply_chat_template(
        answer["messages"], add_generation_prompt=True, return_dict=False
    )
    tokens = tokenizer.encode(answer["text"]) + [tokenizer.eos_token_id] * answer["finished"]
    logits = run_model(exported, prompt, tokens)
    shortfall = logits.max(1).values - logits[range(len(tokens)), tokens]
    assert shortfall.max() < tolerance, answer
