"""Every architecture that the auto classes of the installed transformers know."""

import copy
import inspect
from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch
import transformers
from torch import nn
from transformers.models.auto import modeling_auto

from tests.sweep.subjects.subject import Subject
from tests.sweep.subjects.tiny_configs import SHRINKING_ATTEMPTS, shrink_config

transformers.logging.set_verbosity(transformers.logging.CRITICAL)
transformers.logging.disable_progress_bar()

PREFERRED_MAPPINGS = (
    "MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES",
    "MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING_NAMES",
    "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES",
    "MODEL_FOR_CTC_MAPPING_NAMES",
    "MODEL_FOR_MASKED_LM_MAPPING_NAMES",
    "MODEL_FOR_CAUSAL_LM_MAPPING_NAMES",
    "MODEL_FOR_ZERO_SHOT_IMAGE_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_FOR_OBJECT_DETECTION_MAPPING_NAMES",
    "MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES",
    "MODEL_MAPPING_NAMES",
)
"""An architecture has a class for each task. The first of these mappings that lists it decides."""

MAX_ELEMENTS = 8_000_000
MAX_PARAMETERS = 1500


@cache
def find_class_names() -> dict[str, str]:
    """Return the name of one class for each model type."""
    all_mappings = [name for name in vars(modeling_auto) if name.endswith("_MAPPING_NAMES")]
    model_mappings = [name for name in all_mappings if name.startswith("MODEL_")]
    class_names = {}
    for mapping in [*PREFERRED_MAPPINGS, *model_mappings]:
        for model_type, names in getattr(modeling_auto, mapping).items():
            class_names.setdefault(model_type, names if isinstance(names, str) else names[0])
    return class_names


def list_names() -> list[str]:
    return sorted(find_class_names())


def make_subject(model_type: str) -> Subject:
    model_class = getattr(transformers, find_class_names()[model_type])
    config, model = build_tiny_model(model_class)
    subject = Subject(lambda: model_class(copy.deepcopy(config)), forward)
    try:
        subject.compute_loss(model).backward()
        subject.observe(model)
    except Exception:
        # The model needs other inputs, or its shrunken sizes do not fit each other.
        return replace(subject, forward=None)
    return subject


def build_tiny_model(model_class: type) -> tuple[Any, nn.Module]:
    """Return the smallest config that the class accepts, and a model that is built from it."""
    errors = []
    for sizes in SHRINKING_ATTEMPTS:
        try:
            values = shrink_config(model_class.config_class(), sizes)
            config = model_class.config_class.from_dict(values)
            # The config of a pretrained model names its class.
            config.architectures = [model_class.__name__]
            return config, build_unless_large(model_class, copy.deepcopy(config))
        except Exception as error:
            errors.append(error)
    raise errors[0]


def build_unless_large(model_class: type, config: Any) -> nn.Module:
    """Build a model, but give up as soon as it grows large, and before it is initialized."""
    check_size = partial(count_parameter, [])
    with nn.modules.module.register_module_parameter_registration_hook(check_size):
        return model_class(config)


def count_parameter(sizes: list[int], module: nn.Module, name: str, tensor: torch.Tensor) -> None:
    sizes.append(tensor.numel())
    if sum(sizes) > MAX_ELEMENTS or len(sizes) > MAX_PARAMETERS:
        raise ValueError(f"the model grows too large at {name} of {type(module).__name__}")


def forward(model: nn.Module) -> Any:
    """Call a model with its main kind of input. A vision-language model gets only text."""
    accepted = inspect.signature(model.forward).parameters
    tokens = torch.randint(3, 25, (2, 8))
    inputs = {"input_ids": tokens, "decoder_input_ids": tokens, "use_cache": False}
    is_contrastive = "return_loss" in accepted
    if model.main_input_name == "pixel_values" or is_contrastive:
        vision_config = getattr(model.config, "vision_config", model.config)
        size = getattr(vision_config, "image_size", 64)
        inputs["pixel_values"] = torch.randn(2, 3, size, size)
    elif model.main_input_name == "input_values":
        inputs["input_values"] = torch.randn(2, 4000)
    elif model.main_input_name == "input_features":
        inputs["input_features"] = torch.randn(2, getattr(model.config, "num_mel_bins", 80), 16)
    return model(**{key: value for key, value in inputs.items() if key in accepted})
