"""Publish versions of a model, and compare SGLang's log-probabilities with transformers' own."""

import functools
import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

import runtime

TOLERANCE = 1e-4


@functools.cache
def make_model(version):
    """Return a model in which every tensor, also that of a norm, depends on the version."""
    torch.manual_seed(version)
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained("model"))
    for parameter in model.requires_grad_(False).parameters():
        parameter += 0.1 * torch.randn_like(parameter)
    return model.eval()


def measure_gaps(answer, version):
    """Return how far each token's log-probability is from that of a version."""
    log_probs, tokens, _ = zip(*answer["output_token_logprobs"], strict=True)
    logits = make_model(version)(torch.tensor([[*answer["prompt"], *tokens]])).logits[0]
    expected = logits[-len(tokens) - 1 : -1].log_softmax(-1)[range(len(tokens)), list(tokens)]
    return (expected - torch.tensor(log_probs)).abs()


def check_answer(answer, version):
    gap = measure_gaps(answer, version).max().item()
    print(f"version {version}: gap {gap:.1e}", flush=True)
    assert (answer["version"], answer["weight_version"]) == (version, str(version))
    assert gap < TOLERANCE


class Trainer:
    def __init__(self):
        self.tensors = dict(make_model(0).state_dict())
        self.sender = runtime.WeightSender("policy", self.tensors)
        self.call = runtime.RoleGroup("rollout").call_any

    def publish(self, version, changes=None):
        """Publish a version. `changes` replaces tensors, and leaves out those that are None."""
        tensors = {**make_model(version).state_dict(), **(changes or {})}
        self.tensors.clear()
        self.tensors |= {name: tensor for name, tensor in tensors.items() if tensor is not None}
        self.sender.publish(version)


class KillingTrainer(Trainer):
    def run(self):
        was_killed = Path("was-killed")
        for version in range(4 if was_killed.exists() else 0, 10):
            self.publish(version)
            if version == 5 and not was_killed.exists():
                was_killed.touch()
                self.call("generate")
                os.kill(os.getpid(), signal.SIGKILL)
            if version == 7:
                self.kill_idle_engine()
            check_answer(self.call("generate").result(), version)
            assert self.call("generate").result()["cached_tokens"] > 0, "nothing was new"
        self.publish_misfits()

    def kill_idle_engine(self):
        worker, scheduler, *_ = map(psutil.Process, self.call("list_pids").result())
        scheduler.kill()
        worker.wait(60)
        with suppress(runtime.PeerLostError):  # The news may not have reached this worker yet.
            self.call("list_pids").result()

    def publish_misfits(self):
        """Publish what SGLang by itself would load wrongly, without an error."""
        query = "model.layers.1.self_attn.q_proj.weight"
        misfits = {
            "lack these tensors": {query: None, f"module.{query}": torch.ones(64, 64)},
            "in the shape": {query: torch.ones(128, 64)},
            "tie_word_embeddings": {"lm_head.weight": torch.ones(128, 64)},
        }
        for version, (message, changes) in enumerate(misfits.items(), start=10):
            self.publish(version, changes)
            with pytest.raises(runtime.MisuseError, match=message):
                self.call("generate").result()
            check_answer(self.call("generate", updates=False).result(), 9)

        self.publish(13, {"model.embed_tokens.weight": None})
        check_answer(self.call("generate").result(), 13)


class TurnTakingTrainer(Trainer):
    def run(self):
        self.call("sleep").result()
        for version in range(5):
            self.publish(version)
            for _ in range(2):  # The second turn gets no new version.
                check_answer(self.call("generate").result(), version)
                self.call("sleep").result()
            self.call("cancel_and_sleep").result()


class ConstantsTrainer(Trainer):
    def run(self):
        """Check that a release changes no answer, and that a new version does."""
        answers = []
        for version in range(2):
            self.publish(version)
            answers.append(self.call("generate_greedily").result())
            self.call("sleep").result()
            assert self.call("generate_greedily").result() == answers[-1]
            self.call("sleep").result()
        assert answers[0] != answers[1]


class OverlappingTrainer(Trainer):
    def run(self):
        self.publish(0)
        check_answer(self.call("generate").result(), 0)
        check_answer(self.overtake_long_request(1), 0)
        check_answer(self.overtake_long_request(2, updates=False), 1)

        self.publish(3)
        answer = self.call("cancel_update").result()
        check_answer(answer, answer["version"])

        self.call("update_in_flight").result()
        for version in range(4, 10):
            answer = self.overtake_long_request(version)
            is_old = measure_gaps(answer, version - 1) < TOLERANCE
            old_count = int(is_old.cumprod(0).sum())
            print(f"version {version} came after {old_count} tokens", flush=True)
            assert 0 < old_count < len(is_old)
            assert measure_gaps(answer, version)[old_count:].max() < TOLERANCE

        print("all answers were right", flush=True)
        self.call("kill_second_rank").result()

    def overtake_long_request(self, version, **options):
        """Have eight requests ask for a new version while a long one runs, and return that one."""
        make_model(version)
        long_request = self.call("generate_long", **options)
        self.call("wait_for_first_token").result()
        self.publish(version)
        for request in [self.call("generate", length) for length in range(1, 9)]:
            check_answer(request.result(), version)
        return long_request.result()
