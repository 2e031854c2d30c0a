"""The modules, parametrizations and wrappers of torch."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.ao import quantization
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    checkpoint_wrapper,
    offload_wrapper,
)
from torch.nn.utils import parametrizations, prune
from torch.optim import swa_utils

from tests.sweep.subjects.subject import State, Subject


class LinearWithoutSavedBias(nn.Linear):
    """Filters its state into a plain dict, as programs do to leave out a frozen teacher."""

    def state_dict(self, **options: Any) -> dict[str, torch.Tensor]:
        state = super().state_dict(**options)
        return {name: tensor for name, tensor in state.items() if name != "bias"}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> Any:
        return super().load_state_dict(state, strict=False)


def make_linear() -> nn.Module:
    return nn.Linear(4, 6)


def make_convolutions() -> nn.Module:
    return nn.Sequential(nn.Conv2d(4, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Conv2d(6, 4, 2))


def make_depthwise_channels_last() -> nn.Module:
    """Return kernels with dimensions of size 1, whose strides fit more than one layout."""
    depthwise = nn.Conv2d(4, 4, 3, groups=4)
    model = nn.Sequential(depthwise, nn.Conv2d(4, 6, 1), nn.Conv2d(6, 1, (1, 2)))
    return model.to(memory_format=torch.channels_last)


def make_compiled() -> nn.Module:
    return torch.compile(make_convolutions(), backend="eager")


def make_compiled_old_spectral_norm() -> nn.Module:
    model = nn.Sequential(nn.utils.spectral_norm(make_linear()))
    return torch.compile(model, backend="eager")


def make_qat(is_fused: bool = False) -> nn.Module:
    """Return a model for quantization-aware training, whose observers resize their buffers."""
    model = make_convolutions()
    model.qconfig = quantization.get_default_qat_qconfig("x86", version=int(is_fused))
    return quantization.prepare_qat(model)


def make_quantized_base() -> nn.Module:
    base = quantization.quantize_dynamic(nn.Sequential(nn.Linear(4, 4)))
    return nn.Sequential(base, make_linear())


def make_shared_layer() -> nn.Module:
    layer = nn.Linear(4, 4)
    return nn.Sequential(layer, layer)


def make_with_buffer(tensor: torch.Tensor) -> nn.Module:
    model = make_linear()
    model.register_buffer("held", tensor)
    return model


def forward_images(model: nn.Module) -> Any:
    return model(torch.randn(2, 4, 4, 4))


def forward_sequences(model: nn.Module) -> Any:
    return model(torch.randn(2, 3, 4))


def forward_tokens(model: nn.Module) -> Any:
    return model(torch.randint(9, (2, 3)))


def forward_complex(model: nn.Module) -> Any:
    return model(torch.randn(4, dtype=torch.cfloat)).abs()


def make_averaging_subject(make_model: Callable[[], nn.Module], **options: Any) -> Subject:
    def make_average(state: State) -> State:
        return {"average": swa_utils.AveragedModel(state["model"], **options)}

    def update_average(state: State) -> None:
        state["average"].update_parameters(state["model"])

    return Subject(make_model, forward_images, make_average, update_average)


def make_scaler(state: State) -> State:
    return {"scaler": torch.amp.GradScaler("cpu", growth_interval=3)}


MODELS_OF_IMAGES = {
    # Layers and memory layouts
    "batch_norm": make_convolutions,
    "cumulative_norm": lambda: nn.BatchNorm2d(4, momentum=None),
    "instance_norm": lambda: nn.InstanceNorm2d(4, affine=True, track_running_stats=True),
    "channels_last": lambda: make_convolutions().to(memory_format=torch.channels_last),
    "depthwise_channels_last": make_depthwise_channels_last,
    "lazy": lambda: nn.Sequential(nn.LazyConv2d(3, 2), nn.LazyBatchNorm2d(), nn.LazyLinear(2)),
    "filtered": lambda: LinearWithoutSavedBias(4, 6),
    "shared": make_shared_layer,
    # Weights that are computed from other tensors
    "weight_norm": lambda: parametrizations.weight_norm(make_linear()),
    "spectral_norm": lambda: parametrizations.spectral_norm(make_linear()),
    "orthogonal": lambda: parametrizations.orthogonal(make_linear()),
    "wide_orthogonal": lambda: parametrizations.orthogonal(nn.Linear(4, 2)),
    "old_weight_norm": lambda: nn.utils.weight_norm(make_linear()),
    "old_spectral_norm": lambda: nn.utils.spectral_norm(make_linear()),
    "pruned": lambda: prune.l1_unstructured(make_linear(), "weight", amount=0.5),
    "pruned_rows": lambda: prune.ln_structured(make_linear(), "weight", amount=0.5, n=2, dim=0),
    # Wrappers
    "compiled": make_compiled,
    "compiled_old_spectral_norm": make_compiled_old_spectral_norm,
    "scripted": lambda: torch.jit.script(make_convolutions()),
    "traced": lambda: torch.fx.symbolic_trace(make_convolutions()),
    "data_parallel": lambda: nn.DataParallel(make_convolutions()),
    "recomputed": lambda: nn.Sequential(checkpoint_wrapper(make_convolutions())),
    "offloaded": lambda: nn.Sequential(offload_wrapper(make_convolutions())),
    # Quantization
    "qat": make_qat,
    "fused_qat": partial(make_qat, is_fused=True),
    "recomputed_qat": lambda: nn.Sequential(checkpoint_wrapper(make_qat())),
    "histogram": lambda: nn.Sequential(make_linear(), quantization.HistogramObserver()),
    "quantized_base": make_quantized_base,
    # Unusual buffers
    "sparse_buffer": lambda: make_with_buffer(torch.randn(3, 3).to_sparse()),
    "expanded_buffer": lambda: make_with_buffer(torch.arange(3).expand(1, -1)),
    "empty_buffer": lambda: make_with_buffer(torch.empty(0)),
    "complex_buffer": lambda: make_with_buffer(torch.randn(3, dtype=torch.cfloat)),
    "bool_buffer": lambda: make_with_buffer(torch.randn(9) > 0),
}

SUBJECTS = {name: Subject(make, forward_images) for name, make in MODELS_OF_IMAGES.items()} | {
    "lstm": Subject(lambda: nn.LSTM(4, 6, 2, bidirectional=True, proj_size=3), forward_sequences),
    "gru": Subject(
        lambda: parametrizations.weight_norm(nn.GRU(4, 6), "weight_hh_l0"), forward_sequences
    ),
    "encoder": Subject(lambda: nn.TransformerEncoderLayer(4, 2, 8), forward_sequences),
    "bag": Subject(lambda: nn.EmbeddingBag(9, 4, max_norm=1.0), forward_tokens),
    "complex": Subject(lambda: nn.Linear(4, 6, dtype=torch.cfloat), forward_complex),
    "swa": make_averaging_subject(make_convolutions),
    "swa_of_compiled": make_averaging_subject(make_compiled),
    "ema": make_averaging_subject(
        make_linear, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9), use_buffers=True
    ),
    "scaler": Subject(make_linear, forward_sequences, make_scaler),
}


def list_names() -> list[str]:
    return list(SUBJECTS)


def make_subject(name: str) -> Subject:
    return SUBJECTS[name]
