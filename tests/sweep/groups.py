"""Which subjects there are, and which checks each gets. A subject is named like `peft:lora`."""

import importlib
from collections.abc import Callable, Iterable
from functools import partial
from types import ModuleType
from typing import NamedTuple

import torch

from tests.sweep import checks, exports
from tests.sweep.subjects.subject import Subject
from tests.sweep.trained import Trained


class Group(NamedTuple):
    module_name: str
    """A module in `subjects/` with the functions `list_names` and `make_subject`."""
    checks: dict[str, Callable[[Trained], None]]

    def import_module(self) -> ModuleType:
        """Import the group's library only now, since that is slow, and it may be missing."""
        return importlib.import_module(f"tests.sweep.subjects.{self.module_name}")


CHECKS_OF_ANY_MODEL = {
    "resume": checks.check_resume,
    "weight_sync": checks.check_weight_sync,
    "call": checks.check_call,
}
TRANSFORMERS_EXPORTS = {
    "export": exports.check_export_for_transformers,
    "export_bfloat16": partial(exports.check_export_for_transformers, dtype=torch.bfloat16),
    "export_config": partial(exports.check_export_for_transformers, passes_config=True),
    "export_config_bfloat16": partial(
        exports.check_export_for_transformers, dtype=torch.bfloat16, passes_config=True
    ),
}
DIFFUSERS_EXPORTS = {
    "export": exports.check_export_for_diffusers,
    "export_bfloat16": partial(exports.check_export_for_diffusers, dtype=torch.bfloat16),
}

GROUPS = {
    "torch": Group("modules", CHECKS_OF_ANY_MODEL | {"export": checks.check_export_for_torch_load}),
    "schedulers": Group("schedulers", {"resume": checks.check_resume}),
    "peft": Group("adapters", CHECKS_OF_ANY_MODEL | {"export": exports.check_export_of_adapter}),
    "diffusers": Group("diffusion", CHECKS_OF_ANY_MODEL | DIFFUSERS_EXPORTS),
    "transformers": Group("architectures", CHECKS_OF_ANY_MODEL | TRANSFORMERS_EXPORTS),
}
CHECK_NAMES = sorted({name for group in GROUPS.values() for name in group.checks})

CI_SUBJECTS = (
    "torch",
    "schedulers",
    "peft:lora",
    "peft:vera",  # Its layers share buffers.
    "transformers:bert",  # Its head is tied to the embeddings.
    "transformers:deepseek_v3",  # Its routers stay in float32.
    "transformers:gemma3",  # Its files have other prefixes.
    "transformers:mamba2",  # It has no attention.
    "transformers:qwen3_moe",  # Its files have a tensor for each expert.
    "transformers:qwen3_vl_moe",  # Its files have transposed experts.
    "transformers:t5",  # One tensor has four names.
    "transformers:wav2vec2",  # It has a parametrization.
)


def expand_names(names: Iterable[str]) -> list[str]:
    """Replace the name of each group, and "ci", by the names of its subjects."""
    subjects = []
    for name in names:
        if name == "ci":
            subjects += expand_names(CI_SUBJECTS)
        elif name in GROUPS:
            members = GROUPS[name].import_module().list_names()
            subjects += [f"{name}:{member}" for member in members]
        elif _is_subject(name):
            subjects.append(name)
        else:
            raise LookupError(f"{name} is neither a group nor a subject")
    return subjects


def find_group(subject_name: str) -> Group:
    return GROUPS[subject_name.partition(":")[0]]


def make_subject(name: str) -> Subject:
    member = name.partition(":")[2]
    return find_group(name).import_module().make_subject(member)


def _is_subject(name: str) -> bool:
    group_name = name.partition(":")[0]
    return group_name in GROUPS and name in expand_names([group_name])
