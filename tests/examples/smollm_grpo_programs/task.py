"""A task for the example that a random model can score on. It records every answer.

The prompts differ in length, so that batches are padded. While the file `hold-N` exists, the
trainer waits at its first reward of step N, which lets a test act at a known moment.
"""

import json
import string
import sys
import time
from pathlib import Path


def load_problems():
    """Return the problems to train on, and those that are held out."""
    problems = [
        {"messages": [{"role": "user", "content": string.ascii_letters[index : 2 * index + 1]}]}
        for index in range(12)
    ]
    held_out = [problem | {"held_out": True} for problem in problems[::4]]
    return problems, held_out


def compute_reward(problem, text, finished):
    """Return how many digits the answer has, and one more if it is finished."""
    reward = float(sum(map(str.isdigit, text)) + finished)
    step = sys._getframe(1).f_locals["self"].step + 1  # The caller is the trainer.
    answer = problem | {"step": step, "text": text, "finished": finished, "reward": reward}
    with Path("answers.jsonl").open("a") as file:
        print(json.dumps(answer), file=file)
    if "held_out" not in problem:
        wait_if_held(step)
    return reward


def wait_if_held(step):
    """Wait while the test holds the step that is being sampled."""
    while Path(f"hold-{step}").exists():
        Path(f"held-{step}").touch()
        time.sleep(0.05)
