"""The task: add two numbers, and answer briefly. Replace this file to train on another one."""

import random
import re
from typing import Any

Problem = dict[str, Any]
"""A chat under "messages", and whatever else `compute_reward` needs."""

HELD_OUT_PROBLEMS = 100


def load_problems() -> tuple[list[Problem], list[Problem]]:
    """Return the problems to train on, and those that are held out for evaluation."""
    # Each pair occurs in one order only, so no held-out sum is trained on with its terms swapped.
    pairs = [(first, second) for first in range(10, 50) for second in range(10, first + 1)]
    random.Random(0).shuffle(pairs)
    problems = []
    for first, second in pairs:
        messages = [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": f"What is {first} + {second}?"},
        ]
        problems.append({"messages": messages, "answer": str(first + second)})
    return problems[HELD_OUT_PROBLEMS:], problems[:HELD_OUT_PROBLEMS]


def compute_reward(problem: Problem, text: str, finished: bool) -> float:
    """Return 1 if the model has finished its answer and the last number in it is right, else 0."""
    numbers = re.findall(r"-?\d+(?:\.\d+)?", text)
    if not finished or not numbers:
        return 0.0
    return float(numbers[-1] == problem["answer"])
