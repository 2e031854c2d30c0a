"""Make the objects of the library tensordict that hold tensors."""

import torch
from tensordict import LazyStackedTensorDict, TensorDict, tensorclass
from tensordict.nn import TensorDictParams


@tensorclass
class Sample:
    x: torch.Tensor
    note: str


def make_values(device):
    def numbers():
        return torch.arange(6.0).to(device)

    def nested():
        entries = {"x": numbers(), "inner": {"y": numbers().long()}, "note": "text"}
        return TensorDict(entries, [6], device=device)

    def nested_on_cpu():
        # `TensorDict.cpu()` queues its copies, and then waits only for the current device.
        return nested().apply(torch.Tensor.cpu, device="cpu")

    return {
        "tensordict": nested(),
        "locked tensordict": nested().lock_(),
        "tensordict without device": TensorDict({"inner": nested()}, [6]),
        "consolidated": nested_on_cpu().consolidate(metadata=True).to(device),
        "lazy stack": LazyStackedTensorDict(nested(), nested()),
        "sub-tensordict": nested()._get_sub_tensordict(slice(0, 2)),
        "tensordict of parameters": TensorDictParams(TensorDict({"x": numbers()}, device=device)),
        "tensorclass": Sample(x=numbers(), note="text", batch_size=[6], device=device),
    }
