"""A task for the example that a random model can score on.

The prompts differ in length, so that batches are padded.
"""

import json
import string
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
    if "held_out" in problem:
        with Path("held_out.jsonl").open("a") as file:
            print(json.dumps(problem | {"text": text, "finished": finished}), file=file)
    return float(sum(map(str.isdigit, text)) + finished)
