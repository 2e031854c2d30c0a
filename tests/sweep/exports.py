"""The checks of exports for transformers, peft and diffusers, against their `save_pretrained`."""

import json
from pathlib import Path
from typing import Any, Literal

import safetensors.torch
import torch

from tests.sweep.published import transpose_as_published, undo_published_prefix
from tests.sweep.trained import SAVED_STEP, Trained
from tests.sweep.verdicts import ask_oracle, require_same


def check_export_for_transformers(
    trained: Trained, dtype: torch.dtype | None = None, *, passes_config: bool = False
) -> None:
    """Export a model of transformers as engines read it, and compare the files and their load."""
    folder = trained.folder / f"export-{dtype}-{passes_config}"
    config = trained.model.config if passes_config else None
    trained.checkpoints.export(folder, key="model", dtype=dtype, config=config)

    theirs = read_expected_tensors(trained)
    ours = {
        undo_published_prefix(name, theirs): tensor for name, tensor in read_tensors(folder).items()
    }
    if dtype is not None:
        # The load below shows whether the right tensors were spared from the conversion.
        theirs |= {name: theirs[name].to(ours[name].dtype) for name in theirs.keys() & ours.keys()}
    require_same(ours, theirs)
    require_same(read_config(folder), read_config(trained.pretrained_folder))
    require_same(read_generation_config(folder), read_generation_config(trained.pretrained_folder))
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


def read_generation_config(folder: Path) -> dict[str, Any] | None:
    file = folder / "generation_config.json"
    return json.loads(file.read_text()) if file.exists() else None
