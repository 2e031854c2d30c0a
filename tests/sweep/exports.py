"""The checks of exports for transformers, peft and diffusers, against their `save_pretrained`."""

import json
from pathlib import Path
from typing import Any, Literal

import safetensors.torch
import torch

from runtime.base.logs import warn_once
from tests.sweep.published import transpose_as_published, undo_published_prefix
from tests.sweep.trained import SAVED_STEP, Trained
from tests.sweep.verdicts import (
    WRONG_WARNINGS,
    VerdictError,
    ask_oracle,
    record_warnings,
    require_same,
)


def check_export_without_config(trained: Trained, dtype: torch.dtype | None = None) -> None:
    """Export a model of transformers under the names of its state dict, and load it."""
    folder = trained.folder / f"without-config-{dtype}"
    # An earlier export of this model would have used up the warning.
    warn_once.cache_clear()
    with record_warnings("runtime.checkpoint.export") as warnings:
        export_model(trained, folder, dtype=dtype)
    trained.model.config.save_pretrained(folder)

    unknown_names = read_tensors(folder).keys() - trained.model.state_dict().keys()
    require_same(sorted(unknown_names), [])
    expected = load_expected(trained, dtype)
    require_same(load_pretrained(trained, folder, dtype), expected)

    messages = [warning.getMessage() for warning in warnings]
    expected_count = 1 if find_change_in_files(trained) == "reshaped" else 0
    if len(messages) != expected_count or not all("config=" in text for text in messages):
        raise VerdictError(WRONG_WARNINGS, f"expected {expected_count}, but got {messages}")


def check_export_with_config(trained: Trained, dtype: torch.dtype | None = None) -> None:
    """Export a model of transformers as engines read it, and compare the files and their load."""
    folder = trained.folder / f"with-config-{dtype}"
    export_model(trained, folder, dtype=dtype, config=trained.model.config)

    theirs = read_expected_tensors(trained)
    ours = {
        undo_published_prefix(name, theirs): tensor for name, tensor in read_tensors(folder).items()
    }
    if dtype is not None:
        # The load below shows whether the right tensors were spared from the conversion.
        theirs |= {name: theirs[name].to(ours[name].dtype) for name in theirs.keys() & ours.keys()}
    require_same(ours, theirs)
    require_same(read_config(folder), read_config(trained.pretrained_folder))
    expected = load_expected(trained, dtype)
    require_same(load_pretrained(trained, folder, dtype=None), expected)


def check_export_for_diffusers(trained: Trained, dtype: torch.dtype | None = None) -> None:
    folder = trained.folder / f"export-{dtype}"
    trained.model.save_config(folder)
    file = folder / "diffusion_pytorch_model.safetensors"
    trained.checkpoints.export(file, key="model", dtype=dtype)
    expected = load_expected(trained, dtype)
    require_same(load_pretrained(trained, folder, dtype), expected)


def check_export_of_adapter(trained: Trained) -> None:
    # The other groups do without the import of peft.
    import peft

    from tests.sweep.subjects.adapters import make_base_model

    def load(folder: Path) -> dict[str, Any]:
        model = peft.PeftModel.from_pretrained(make_base_model(), str(folder))
        return trained.subject.observe(model)

    with ask_oracle():
        expected = load(trained.pretrained_folder)
        adapter = peft.get_peft_model_state_dict(trained.model)

    folder = trained.folder / "export"
    trained.model.peft_config["default"].save_pretrained(folder)
    trained.checkpoints.save({"adapter": adapter}, SAVED_STEP + 1)
    trained.checkpoints.export(folder / "adapter_model.safetensors", key="adapter")
    require_same(read_tensors(folder), read_tensors(trained.pretrained_folder))
    require_same(load(folder), expected)


def export_model(trained: Trained, folder: Path, **options: Any) -> None:
    # The export tells when it rounds the bias of a router, even if transformers rounds it too.
    with record_warnings("runtime.checkpoint.export_dtypes"):
        trained.checkpoints.export(folder, key="model", **options)


def load_expected(trained: Trained, dtype: torch.dtype | None) -> dict[str, Any]:
    """Return what `from_pretrained` gets from the files that the library itself has written."""
    loads = trained.pretrained_loads
    if dtype not in loads:
        with ask_oracle():
            loads[dtype] = load_pretrained(trained, trained.pretrained_folder, dtype)
    return loads[dtype]


def load_pretrained(trained: Trained, folder: Path, dtype: torch.dtype | None) -> dict[str, Any]:
    """Return the weights that `from_pretrained` loads, and the keys that it complains of.

    Without a `dtype`, transformers takes the one in `config.json`, as engines do.
    """
    # A tensor that the files do not hold is initialized at random.
    torch.manual_seed(0)
    model_class = type(trained.model)
    model, complaints = model_class.from_pretrained(folder, dtype=dtype, output_loading_info=True)
    sorted_complaints = {kind: sorted(keys) for kind, keys in complaints.items()}
    return {"weights": model.state_dict(), "complaints": sorted_complaints}


def find_change_in_files(trained: Trained) -> Literal["reshaped", "renamed", "none"]:
    """Say how the files differ from the state dict. To fuse, split or transpose is to reshape.

    This goes by the values, so that it shares no mistake with the runtime, which asks transformers.
    """
    in_memory = trained.model.state_dict()
    in_files = read_expected_tensors(trained)
    values_in_memory = {identify_tensor(tensor) for tensor in in_memory.values()}
    if any(identify_tensor(tensor) not in values_in_memory for tensor in in_files.values()):
        return "reshaped"
    return "none" if in_files.keys() <= in_memory.keys() else "renamed"


def identify_tensor(tensor: torch.Tensor) -> tuple[torch.Size, bytes]:
    return tensor.shape, tensor.flatten().view(torch.uint8).numpy().tobytes()


def read_expected_tensors(trained: Trained) -> dict[str, torch.Tensor]:
    saved = read_tensors(trained.pretrained_folder)
    return transpose_as_published(saved, trained.model.config.model_type)


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    tensors = {}
    for file in folder.glob("*.safetensors"):
        tensors |= safetensors.torch.load_file(file)
    return tensors


def read_config(folder: Path) -> dict[str, Any]:
    """Return the fields of `config.json` at any depth, except for the dtypes."""

    def drop_dtype(fields: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in fields.items() if key != "dtype"}

    return json.loads((folder / "config.json").read_text(), object_hook=drop_dtype)
