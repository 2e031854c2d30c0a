"""Make all sorts of objects that hold tensors, and describe them for a comparison."""

import dataclasses

import torch
from transformers import BatchEncoding
from transformers.utils import ModelOutput

from tests.support.gpus import should_test_with


class Tagged(torch.Tensor):
    pass


@dataclasses.dataclass
class Output(ModelOutput):
    logits: torch.Tensor | None = None
    loss: torch.Tensor | None = None


def make_values(device):
    def numbers(count=6):
        return torch.arange(float(count)).to(device)

    tagged = numbers(4096).as_subclass(Tagged)[1:]
    tagged.extra = numbers()
    parameter = torch.nn.Parameter(numbers())
    parameter.extra = numbers()
    torch.manual_seed(0)
    module = torch.nn.Linear(32, 32).to(device)
    values = {
        "subclass": tagged,
        "subclass in fp8": numbers().to(torch.float8_e4m3fn).as_subclass(Tagged),
        "empty subclass": numbers(0).as_subclass(Tagged),
        "parameter": parameter,
        "storage": numbers().untyped_storage(),
        "module": module,
        "encoding": BatchEncoding({"input_ids": numbers().long()}),
        "output": Output(logits=numbers()),
    }
    if should_test_with("torchao"):
        values |= make_quantized_values(device)
    if should_test_with("tensordict"):
        import tensordict_holders

        values |= tensordict_holders.make_values(device)
    return values


def make_quantized_values(device):
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    # A real GPU would round the scales differently, so the CPU computes them for all devices.
    quantized = torch.nn.Linear(32, 32)
    quantize_(quantized, Int8WeightOnlyConfig())
    quantized.to(device)
    return {"torchao tensor": quantized.weight, "torchao state dict": quantized.state_dict()}


def describe(value):
    """Return the types, devices and numbers of `value` and of all its parts."""
    head = [type(value).__name__, str(getattr(value, "device", None))]
    if isinstance(value, torch.UntypedStorage):
        return [*head, value.tolist()]
    if hasattr(value, "__tensor_flatten__") and torch.is_tensor(value):
        names, _ = value.__tensor_flatten__()
        return head + [describe(getattr(value, name)) for name in names]
    if torch.is_tensor(value):
        return [*head, value.float().tolist(), describe(getattr(value, "extra", None))]
    if type(value).__name__ == "LazyStackedTensorDict":
        return head + [describe(part) for part in value.tensordicts]
    if hasattr(value, "items"):
        return [*head, {key: describe(part) for key, part in value.items()}]
    if isinstance(value, torch.nn.Module):
        return head + [describe(part) for part in value.parameters()]
    return head
