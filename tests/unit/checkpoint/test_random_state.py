"""The random generators as a part of a checkpoint's state."""

import io
import random

import numpy as np
import torch

from runtime import RandomState


def draw():
    return [random.random(), np.random.normal(), torch.rand(()).item()]


def seed(number):
    random.seed(number)
    np.random.seed(number)
    torch.manual_seed(number)


def test_a_state_that_torch_has_saved_draws_the_same_numbers():
    draw()  # numpy now keeps a second normal number in reserve.
    file = io.BytesIO()
    torch.save(RandomState().state_dict(), file)
    expected = draw()
    file.seek(0)
    RandomState().load_state_dict(torch.load(file, weights_only=True))
    assert draw() == expected


def test_new_ranks_draw_numbers_of_their_own(monkeypatch):
    seed(0)
    drawn = draw()
    saved = RandomState().state_dict()
    for rank in range(3):
        monkeypatch.setenv("RANK", str(rank))
        seed(0)
        RandomState().load_state_dict(saved)
        drawn += draw()
    assert len(set(drawn)) == 12
