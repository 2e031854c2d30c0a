"""Run the loop of several trainers from `docs/rl.md`, and record how each rank's memory grows."""

from __future__ import annotations

import concurrent.futures
import os
import re
import time
from pathlib import Path
from typing import Any

import numpy

import runtime

RANKS = 4
STEPS = 3
ANSWERS = 16
TOKENS = 8000
RESULT_BYTES = ANSWERS * TOKENS * (8 + 4)
"""Each token has an id of 8 bytes and a log-probability of 4."""


class Rollout:
    @runtime.rpc
    def generate(self, prompt: int) -> Any:
        answers = [make_answer(prompt) for _ in range(ANSWERS)]
        return runtime.put(answers) if _uses_put() else answers


def make_answer(prompt: int) -> dict[str, numpy.ndarray]:
    return {
        "ids": numpy.full(TOKENS, prompt, dtype=numpy.int64),
        "logprobs": numpy.full(TOKENS, -0.5, dtype=numpy.float32),
    }


def train() -> None:
    rank = runtime.current_worker().actor_info.rank
    batch_size = int(os.environ["BENCH_BATCH_SIZE"])
    prompts = range(STEPS * batch_size)
    workers = runtime.RoleGroup("rollout")
    workers.wait_ready()
    batches = runtime.data.rollouts(
        prompts, workers, "generate", global_batch_size=batch_size, max_staleness=1
    )

    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak of the memory.
    bytes_before = read_memory("VmRSS")
    for step, batch in enumerate(batches):
        share = batch[rank::RANKS]
        own_prompts = range(step * batch_size + rank, (step + 1) * batch_size, RANKS)
        if _uses_put():
            concurrent.futures.wait(share, timeout=60)
        for item, prompt in zip(share, own_prompts, strict=True):
            check_answers(item.result(timeout=0) if _uses_put() else item, prompt)
        time.sleep(float(os.environ["BENCH_STEP_S"]))
    growth = read_memory("VmHWM") - bytes_before
    Path(f"growth-{rank}").write_text(str(growth))


def check_answers(answers: list[dict[str, numpy.ndarray]], prompt: int) -> None:
    """Read every byte of a result, and check that it belongs to this prompt."""
    for answer in answers:
        assert (answer["ids"] == prompt).all()
        assert (answer["logprobs"] == -0.5).all()


def _uses_put() -> bool:
    return os.environ["BENCH_PUT"] == "1"


def read_memory(field: str) -> int:
    """Return the bytes of a field of this process's status, which include shared memory."""
    status = Path("/proc/self/status").read_text()
    [kibibytes] = re.findall(rf"{field}:\s*(\d+) kB", status)
    return int(kibibytes) * 1024
