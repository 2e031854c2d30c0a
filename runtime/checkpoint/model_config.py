"""Read the config of an exported model of transformers, and make its files."""

from __future__ import annotations

import copy
import json
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from runtime.errors import MisuseError

_DIFFUSERS_ADVICE = (
    "For diffusers, leave the config out, and export to FOLDER/diffusion_pytorch_model.safetensors"
)


def read_config(config: Any) -> Any:
    """Return a copy of a config, or read it from a folder, a file or the hub's name of a model."""
    transformers = _import_transformers()
    if isinstance(config, transformers.PretrainedConfig):
        return copy.deepcopy(config)
    if not isinstance(config, str | os.PathLike):
        raise MisuseError(
            f"config is a {type(config).__name__}, but has to be a config of transformers or a "
            f"folder that has one. {_DIFFUSERS_ADVICE}"
        )
    try:
        return transformers.AutoConfig.from_pretrained(config, trust_remote_code=False)
    except (OSError, ValueError) as error:
        if not os.path.exists(config):
            raise MisuseError(
                f"there is no folder {config}, and the hub has given no config of that name"
            ) from error
        raise MisuseError(
            f"{config} has no config.json of a model that is built into transformers. If the model "
            f"brings its own code, call export(config=model.config). {_DIFFUSERS_ADVICE}"
        ) from error


def read_generation_config(config: Any) -> dict[str, bytes]:
    """Return the `generation_config.json` of a folder or of a model on the hub, if it has one."""
    if not isinstance(config, str | os.PathLike) or os.path.isfile(config):
        return {}
    try:
        path = _import_transformers().utils.cached_file(config, "generation_config.json")
    except OSError:
        return {}
    return {"generation_config.json": Path(path).read_bytes()}


def rebuild_config(architecture: str | None, settings: dict[str, Any]) -> Any:
    """Return the config with these settings for a class of transformers, or None for another."""
    model_class = getattr(_import_transformers(), architecture or "", None)
    if model_class is None:
        return None
    config_class = model_class.config_class
    # A model with code of its own may have the same name as a class of transformers.
    has_other_type = settings.get("model_type", config_class.model_type) != config_class.model_type
    if has_other_type or "auto_map" in settings:
        return None
    try:
        # Read the settings as a file, in which transformers has its own notation for infinity.
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "config.json").write_text(json.dumps(settings))
            return config_class.from_json_file(Path(folder, "config.json"))
    except Exception as error:
        raise MisuseError(
            f"transformers cannot make the config of this {architecture} from the step "
            f"({error!r}): pass config=model.config, or give ckpt export --config"
        ) from error


def encode_generation_config(settings: dict[str, Any]) -> dict[str, bytes]:
    """Return `generation_config.json` as `save_pretrained` writes it, without the defaults."""
    config = _import_transformers().GenerationConfig.from_dict(settings)
    return {"generation_config.json": config.to_json_string().encode()}


def _import_transformers() -> Any:
    try:
        import transformers
    except ModuleNotFoundError as error:
        raise MisuseError(
            "exporting this model to a folder needs transformers: install it"
        ) from error
    return transformers


def find_model_class(config: Any) -> Any:
    """Return the class of transformers that a config names, or None if the model has its own."""
    import transformers

    if _has_remote_code(config):
        # Do not look the name up, since a model with code of its own may have the same name as a
        # class of transformers.
        return None
    return getattr(transformers, config.architectures[0], None)


def encode_config(config: Any, dtype: torch.dtype | None) -> dict[str, bytes]:
    """Give a config the export's dtype, which engines read, and return its files by their names."""
    _set_dtype(config, dtype)
    with tempfile.TemporaryDirectory() as folder:
        config.save_pretrained(folder)
        paths = [*Path(folder).iterdir(), *_list_remote_code(config)]
        return {path.name: path.read_bytes() for path in paths}


def _set_dtype(config: Any, dtype: torch.dtype | None) -> None:
    """Set the dtype of a config, and of the configs in it that have one, as `text_config` may."""
    config.dtype = dtype
    for name in config.sub_configs:
        inner = getattr(config, name, None)
        if getattr(inner, "dtype", None) is not None:
            _set_dtype(inner, dtype)


def _has_remote_code(config: Any) -> bool:
    """Return whether a config's class came with the model's files, by `trust_remote_code`."""
    return getattr(config, "_auto_class", None) is not None


def _list_remote_code(config: Any) -> list[Path]:
    """Return the model's own modules, from the folder or the download that it was loaded from."""
    if not _has_remote_code(config) or not config.name_or_path:
        return []
    from transformers.dynamic_module_utils import get_relative_import_files
    from transformers.utils import cached_file

    revision = getattr(config, "_commit_hash", None)
    paths = []
    for reference in getattr(config, "auto_map", {}).values():
        module, _, _ = str(reference).partition(".")
        # Skip a module that is not in the cache. transformers has downloaded each module that the
        # model has used, and the others are not needed to load it.
        with suppress(OSError):
            file = f"{module}.py"
            path = cached_file(config.name_or_path, file, revision=revision, local_files_only=True)
            if path is not None:
                paths += [path, *get_relative_import_files(path)]
    return list(map(Path, paths))
