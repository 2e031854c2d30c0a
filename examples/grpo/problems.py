"""Define the task: add two numbers of two digits, as in `17+25=42`.

An answer has up to four symbols: its digits in the usual order, and then a line end.
"""

from __future__ import annotations

from itertools import product

import torch
from torch import Tensor

SYMBOLS = "0123456789+=\n"
END = SYMBOLS.index("\n")  # the token that ends an answer
QUESTION = len("17+25=")  # tokens in a question
ANSWER = len("198\n")  # tokens in the longest answer
LENGTH = QUESTION + ANSWER

_ALL = [f"{first}+{second}=" for first, second in product(range(10, 100), repeat=2)]
_HELD_OUT = 405  # a twentieth of the questions is never trained on


def list_questions(held_out: bool) -> list[str]:
    """Return the held-out or the training questions, shuffled alike in every process and run."""
    order = torch.randperm(len(_ALL), generator=torch.Generator().manual_seed(0)).tolist()
    shuffled = [_ALL[index] for index in order]
    if held_out:
        return shuffled[:_HELD_OUT]
    return shuffled[_HELD_OUT:]


def solve(question: str) -> str:
    """Return the question followed by its correct answer."""
    first, second = question.rstrip("=").split("+")
    return f"{question}{int(first) + int(second)}\n"


def score_answer(text: str) -> float:
    """Return 1 if `text` is a question followed by exactly its correct answer, else 0."""
    return float(text == solve(text[:QUESTION]))


def encode(texts: list[str], length: int) -> Tensor:
    """Return the tokens of `texts`, padded with line ends to the shape [texts, length]."""
    rows = []
    for text in texts:
        padded = text.ljust(length, "\n")
        rows.append([SYMBOLS.index(symbol) for symbol in padded])
    return torch.tensor(rows)


def decode(tokens: Tensor) -> list[str]:
    """Return the text of each row of `tokens`, up to and including its first line end."""
    texts = []
    for row in tokens.tolist():
        padded = "".join(SYMBOLS[token] for token in row)
        text, line_end, _ = padded.partition("\n")
        texts.append(text + line_end)
    return texts


def mask_answers(texts: list[str]) -> Tensor:
    """Return a mask of shape [texts, ANSWER] that is 1 for answer tokens and 0 for padding."""
    lengths = torch.tensor([len(text) - QUESTION for text in texts])
    return (torch.arange(ANSWER) < lengths[:, None]).float()
