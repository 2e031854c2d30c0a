"""The most used models of diffusers. Their constructors share too little to build them all."""

from typing import Any, NamedTuple

import diffusers
import torch
from torch import nn

from tests.sweep.subjects.subject import Subject

diffusers.logging.set_verbosity(diffusers.logging.CRITICAL)


class TinyModel(NamedTuple):
    options: dict[str, Any]
    input_shapes: dict[str, tuple[int, ...]]


UNET = {"in_channels": 4, "block_out_channels": [8], "norm_num_groups": 2, "layers_per_block": 1}
TRANSFORMER = {
    "in_channels": 4,
    "num_layers": 1,
    "num_attention_heads": 2,
    "attention_head_dim": 12,
}
IMAGES = (2, 4, 8, 8)
CONDITIONS = {"encoder_hidden_states": (2, 3, 8), "timestep": (2,)}

MODELS = {
    "AutoencoderKL": TinyModel(UNET, {"sample": IMAGES}),
    "VQModel": TinyModel(UNET, {"sample": IMAGES}),
    "UNet2DModel": TinyModel(
        {**UNET, "down_block_types": ["AttnDownBlock2D"], "up_block_types": ["AttnUpBlock2D"]},
        {"sample": IMAGES, "timestep": (2,)},
    ),
    "UNet2DConditionModel": TinyModel(
        {
            **UNET,
            "cross_attention_dim": 8,
            "down_block_types": ["DownBlock2D"],
            "up_block_types": ["UpBlock2D"],
        },
        {**CONDITIONS, "sample": IMAGES},
    ),
    "SD3Transformer2DModel": TinyModel(
        {
            **TRANSFORMER,
            "joint_attention_dim": 8,
            "caption_projection_dim": 24,
            "pooled_projection_dim": 8,
            "pos_embed_max_size": 8,
        },
        {**CONDITIONS, "hidden_states": IMAGES, "pooled_projections": (2, 8)},
    ),
    "FluxTransformer2DModel": TinyModel(
        {
            **TRANSFORMER,
            "num_single_layers": 1,
            "joint_attention_dim": 8,
            "pooled_projection_dim": 8,
            "axes_dims_rope": [4, 4, 4],
        },
        {
            **CONDITIONS,
            "hidden_states": (2, 5, 4),
            "pooled_projections": (2, 8),
            "img_ids": (5, 3),
            "txt_ids": (3, 3),
        },
    ),
    "WanTransformer3DModel": TinyModel(
        {**TRANSFORMER, "text_dim": 8, "ffn_dim": 8, "rope_max_seq_len": 8},
        {**CONDITIONS, "hidden_states": (2, 4, 1, 4, 4)},
    ),
}


def list_names() -> list[str]:
    return list(MODELS)


def make_subject(name: str) -> Subject:
    model_class = getattr(diffusers, name)
    options, input_shapes = MODELS[name]

    def forward(model: nn.Module) -> Any:
        inputs = {key: torch.rand(shape) for key, shape in input_shapes.items()}
        return model(**inputs)

    return Subject(lambda: model_class(**options), forward)
