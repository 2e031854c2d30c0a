"""Warn that accelerate's default config file has no effect under this launcher.

Only `accelerate launch` reads that file. A user who writes our launcher in its place would train
with plain DDP or in float32, and nothing would say so.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping

from runtime.job import JobSpec

log = logging.getLogger(__name__)

_VARIABLE_BY_SETTING = {
    ("distributed_type", "FSDP"): "ACCELERATE_USE_FSDP",
    ("distributed_type", "DEEPSPEED"): "ACCELERATE_USE_DEEPSPEED",
    ("distributed_type", "MEGATRON_LM"): "ACCELERATE_USE_MEGATRON_LM",
    ("mixed_precision", "fp16"): "ACCELERATE_MIXED_PRECISION",
    ("mixed_precision", "bf16"): "ACCELERATE_MIXED_PRECISION",
    ("mixed_precision", "fp8"): "ACCELERATE_MIXED_PRECISION",
}
"""The settings that change a training, and the variable by which `accelerate launch` sets each."""

_SETTING_PATTERN = re.compile(r"""^(?: *")?(\w+)"?: *["']?(\w+)""", re.MULTILINE)
"""Matches a key and its value in what accelerate writes to the file, which is YAML or JSON."""


def warn_of_unread_config(job: JobSpec, launcher_env: Mapping[str, str]) -> None:
    """Warn of the file's settings for which the job sets no variable."""
    # `accelerate launch` starts the ranks of a script or a module, and nothing else.
    roles = [
        role
        for role in job.roles.values()
        if role.kind == "elastic" and role.entry.form in ("script", "module")
    ]
    if not roles:
        return
    path = _locate_default_config(launcher_env)
    try:
        with open(path, errors="replace") as file:
            text = file.read()
    except OSError:
        return

    # The launcher's own variables do not count, since those of accelerate reach no other host.
    given_variables = set(job.global_env)
    for role in roles:
        given_variables.update(role.env)
    for key, value in _SETTING_PATTERN.findall(text):
        variable = _VARIABLE_BY_SETTING.get((key, value))
        if variable is not None and variable not in given_variables:
            log.warning(
                '"%s: %s" in %s has no effect, since only `accelerate launch` reads that file. '
                "Give the setting in the script, or with -x %s=...; any value of that variable "
                "ends this warning. See docs/transformers.md",
                key,
                value,
                path,
                variable,
            )


def _locate_default_config(env: Mapping[str, str]) -> str:
    """Return where `accelerate config` writes its file."""
    cache = env.get("XDG_CACHE_HOME", "~/.cache")
    hugging_face_home = env.get("HF_HOME", os.path.join(cache, "huggingface"))
    return os.path.join(os.path.expanduser(hugging_face_home), "accelerate", "default_config.yaml")
