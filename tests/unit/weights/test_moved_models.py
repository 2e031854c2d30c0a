"""Refuse a state dict once its model has moved, and accept every dict that stays true."""

import pytest
import torch

from runtime import MisuseError, TensorShard
from runtime.weights.moved_models import MoveCheck


def convert(model):
    model.to(torch.float64).to(torch.float32)


def assign(model):
    model.load_state_dict(torch.nn.Linear(2, 2).state_dict(), assign=True)


@pytest.mark.parametrize("move", [convert, assign])
@pytest.mark.parametrize(
    "take",
    [
        torch.nn.Module.state_dict,
        lambda model: {"row": model.weight.detach()[0]},
        lambda model: {"weight": TensorShard(model.weight.detach(), [0, 0], [4, 2])},
    ],
)
def test_a_move_is_noticed_also_beside_the_dict_of_another_sender(move, take):
    model = torch.nn.Linear(2, 2)
    checks = [MoveCheck(take(model)), MoveCheck(model.state_dict())]
    checks[0].check()
    move(model)
    for check in checks:
        with pytest.raises(MisuseError, match="pass the model itself"):
            check.check()


def test_copies_parameters_and_replaced_entries_are_accepted():
    model = torch.nn.Linear(2, 2)
    flat = torch.zeros(4)
    weights = {"copy": torch.ones(2), "view": flat[:2], "bias": model.bias}
    weights["weight"] = model.weight.detach()
    check = MoveCheck(weights)
    del flat
    convert(model)
    weights["weight"] = model.weight.detach().clone()
    check.check()


def test_a_sender_and_a_receiver_that_have_been_used_notice_a_move(job):
    trained, served = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    sender = job.open_sender("trainer-0", trained.state_dict(), ranks=[0])
    receiver = job.open_receiver("near-0", served.state_dict())
    for version in (1, 2):
        sender.publish(version)
        job["near-0"].run(receiver.update)

    convert(served)
    sender.publish(3)
    with pytest.raises(MisuseError, match="no longer uses the tensor 'weight'"):
        job["near-0"].run(receiver.update)
    convert(trained)
    with pytest.raises(MisuseError, match="no longer uses the tensor 'weight'"):
        sender.publish(4)
    sender.publish(4, tensors=trained.state_dict())
