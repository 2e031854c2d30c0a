"""Check in-flight updates of a real `vllm serve`, token by token.

`tox -e vllm` runs this on a CPU. It also runs from the clone wherever vLLM is installed:

    python -m tests.by_hand.make_tiny_player /tmp/tiny
    python -m tests.by_hand.vllm_in_flight /tmp/tiny

The trainer scores each answer from scratch under the old and the new weights. A token that was
computed from an old prefix with new weights would match neither.
"""

import copy
import json
import sys
import urllib.error
import urllib.request
from itertools import takewhile

import pytest

import runtime
from runtime.integrations.vllm import VllmWeightReceiver
from tests.by_hand import vllm_weights
from tests.by_hand.vllm_weights import PROMPT, SAMPLING

LONG_ANSWER_TOKENS = 1000
TOLERANCE = 1e-4


class Trainer(vllm_weights.Trainer):
    """Also keeps the weights from before its last step."""

    @runtime.rpc
    def step(self, version):
        self.old_model = copy.deepcopy(self.model)
        super().step(version)

    @runtime.rpc
    def measure_gaps(self, answer, logprobs):
        """Return each token's gap to the old weights, the new, and the new on an old prefix."""
        import torch

        tokens = torch.tensor([PROMPT + answer[:-1]])
        prefix, rest = tokens.tensor_split([len(PROMPT) - 1], dim=1)
        old, new = self.old_model, self.model
        gaps = []
        for prefix_model, model in [(old, old), (new, new), (old, new)]:
            logits = model(rest, past_key_values=prefix_model(prefix).past_key_values).logits[0]
            expected = logits.log_softmax(-1)[range(len(answer)), answer]
            gaps.append((expected - torch.tensor(logprobs)).abs().tolist())
        return gaps


class Request:
    """A streamed completion of `PROMPT`. The constructor returns when it has its first token."""

    def __init__(self, url, max_tokens):
        body = SAMPLING | {
            "prompt": PROMPT,
            "max_tokens": max_tokens,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        request = urllib.request.Request(
            f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        self.response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
        self.first_line = self.response.readline()

    def finish(self):
        """Return the tokens, their log-probabilities, and how much of the prompt was cached."""
        with self.response:
            lines = [line.removeprefix(b"data: ") for line in (self.first_line, *self.response)]
        *chunks, summary = [json.loads(line) for line in lines if line.startswith(b"{")]
        choices = [chunk["choices"][0] for chunk in chunks]
        tokens = [token for choice in choices for token in choice["token_ids"]]
        logprobs = [value for choice in choices for value in choice["logprobs"]["token_logprobs"]]
        return tokens, logprobs, summary["usage"]["prompt_tokens_details"]["cached_tokens"]


def check_running_request(trainer, request):
    tokens, logprobs, _ = request.finish()
    old_gaps, new_gaps, _ = trainer.call("measure_gaps", tokens, logprobs).result()
    old_count = len(list(takewhile(lambda gap: gap < TOLERANCE, old_gaps)))
    assert 0 < old_count < len(tokens) == LONG_ANSWER_TOKENS
    gap = max(new_gaps[old_count:])
    print(f"CHECK a running request has {old_count} old tokens, then new ones: gap {gap:.1e}")
    assert gap < TOLERANCE


def check_new_request(trainer, request):
    tokens, logprobs, cached_count = request.finish()
    _, new_gaps, stale_gaps = trainer.call("measure_gaps", tokens, logprobs).result()
    print(
        f"CHECK a new request with {cached_count} cached tokens: gap {max(new_gaps):.1e}, "
        f"but {max(stale_gaps):.1e} to an old prefix"
    )
    assert cached_count > 0  # The running requests have filled the cache again.
    assert max(new_gaps) < TOLERANCE < max(stale_gaps)


def check_strangers_are_refused(address):
    for route in ("/collective_rpc", "/update_weights", "/sleep", "/v1/completions", "/x/sleep"):
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(address + route, b"{}")


def main(model):
    options = {"model": model, "max_model_len": 2048, "enable_prompt_tokens_details": True}
    job = vllm_weights.build_job(Trainer, vllm_weights.ServerRollout, **options)
    with runtime.start(job) as run:
        trainer = run.group("trainer")[0]
        url = run.group("rollout")[0].call("get_url").result()
        check_strangers_are_refused(runtime.server_url("vllm"))
        policy = VllmWeightReceiver("policy", url, pause_mode="keep")
        trainer.call("step", 0).result()
        policy.update()
        for version in (1, 2):
            trainer.call("step", version).result()
            running_requests = [Request(url, LONG_ANSWER_TOKENS) for _ in range(3)]
            assert policy.update() == version
            check_new_request(trainer, Request(url, 8))
            for request in running_requests:
                check_running_request(trainer, request)
    print("CHECK all hold")


if __name__ == "__main__":
    main(sys.argv[1])
