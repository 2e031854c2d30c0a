"""Define the task: find out what one of four boxes holds.

A question names a box. In each turn the model either opens a box with the tool, and sees which of
four things it holds, or ends the episode by saying a thing. Every message is a single token:

    ASK + 2,  OPEN + 2,  SEE + 0,  SAY + 0
    question  model      tool      model
"""

from __future__ import annotations

import random
from dataclasses import dataclass

BOXES = 4
THINGS = 4
MAX_TURNS = 3

# The first token of each kind. The model's actions come first, so they also index its output.
OPEN = 0
SAY = OPEN + BOXES
ASK = SAY + THINGS
SEE = ASK + BOXES
ACTIONS = ASK
VOCABULARY = SEE + THINGS


class Boxes:
    """The state of one episode in the tool. A prompt is the number that seeds it."""

    def __init__(self, prompt: int) -> None:
        rng = random.Random(prompt)
        self.wanted = rng.randrange(BOXES)
        self.contents = rng.choices(range(THINGS), k=BOXES)
        self.has_looked = False
        self.is_right = False

    def ask(self) -> int:
        return ASK + self.wanted

    def step(self, action: int) -> int | None:
        """Return what the model sees after `action`, or None if the episode is over."""
        if action >= SAY:
            self.is_right = action - SAY == self.contents[self.wanted]
            return None
        box = action - OPEN
        if box == self.wanted:
            self.has_looked = True
        return SEE + self.contents[box]

    def score(self) -> float:
        """Return the reward. A guess earns nothing, and a look into the right box earns a part."""
        if not self.has_looked:
            return 0.0
        return 1.0 if self.is_right else 0.3


@dataclass
class Turn:
    """An action of the model, with its log-probability under the weights that chose it."""

    action: int
    log_prob: float


@dataclass
class Episode:
    """One try at a prompt. In `tokens`, each action follows the question or an observation."""

    prompt: int
    tokens: list[int]
    turns: list[Turn]
    reward: float
