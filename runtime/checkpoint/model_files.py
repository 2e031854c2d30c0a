"""Write an export as the files of its model of transformers, which are what engines read.

In memory, transformers fuses the experts of a layer and renames modules. It undoes that here too:
first on tensors without values, which gives the files' headers, and then piece by piece.
"""

from __future__ import annotations

import copy
import os
import pathlib
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch.overrides import TorchFunctionMode

from runtime.base.tensors import module_facts
from runtime.base.tensors.file_names import FileNameConverter, build_meta_model, find_block
from runtime.base.tensors.tensor_names import PLAIN_FLOATS, name_dtype
from runtime.checkpoint import safetensors_files
from runtime.checkpoint.safetensors_files import LazyTensor, ReadTensors
from runtime.errors import MisuseError, join_names

try:
    import transformers
except ModuleNotFoundError as error:
    raise MisuseError("an export with a config needs transformers: install it") from error

_FACTORIES = frozenset(
    (torch.empty, torch.zeros, torch.ones, torch.full, torch.rand, torch.randn, torch.tensor)
)
"""The functions with which modules make their weights."""


class ModelFiles:
    """The files of the model that `config` describes. It is a config, or a folder that has one.

    `architecture` is the class of the saved model, if that is known. As in `save_pretrained`, it
    takes the place of the config's, which may be that of a base model with another head. `dtype` is
    that of the export, or None for the saved one.
    """

    def __init__(self, config: Any, architecture: str | None, dtype: torch.dtype | None) -> None:
        self._dtype = dtype
        self._config = _read_config(config)
        if architecture is not None:
            self._config.architectures = [architecture]
        if not self._config.architectures:
            raise MisuseError(
                "neither the config nor the step names the class of the model: "
                "set config.architectures, as in ['LlamaForCausalLM']"
            )
        with _DefaultDtype(dtype or torch.float32):
            self._model = _build_model(self._config)
        self.tied_names = set(getattr(self._model, "all_tied_weights_keys", ()))
        """The names of the weights that the model ties to others, and its files leave out."""

    def list_float32_names(self) -> set[str]:
        """Return the tensors that `from_pretrained` keeps in float32 under the export's dtype."""
        if self._model is None or self._dtype is None:
            return set()
        tensors = self._model.state_dict()
        # A constructor may ask for float32, as for a router, without declaring that.
        made = {name for name, tensor in tensors.items() if tensor.dtype == torch.float32}
        submodules = module_facts.walk_modules(module_facts.Submodule(self._model))
        declared = module_facts.find_float32_names(submodules, tensors)
        return made | declared.get(name_dtype(self._dtype), set())

    def write(
        self,
        saved: Mapping[str, LazyTensor],
        read_saved: ReadTensors,
        folder: str,
        max_shard_bytes: int,
    ) -> None:
        """Write the weights and `config.json`. `saved` has the names of the `state_dict()`."""
        tensors = saved
        read = read_saved
        if self._model is not None:
            in_files = _FileTensors(self._model, saved, read_saved)
            tensors = in_files.tensors
            read = in_files.read
            self._drop_quantization(saved)
            in_files.refuse_other_model()

        config_files = self._encode_config(self._dtype or _find_first_float_dtype(saved))
        safetensors_files.write_folder(tensors, read, folder, max_shard_bytes, config_files)

    def _drop_quantization(self, saved: Mapping[str, LazyTensor]) -> None:
        """Take a base model's quantization out of the config, since training has undone it."""
        if getattr(self._config, "quantization_config", None) is None:
            return
        plain = self._model.state_dict()
        for name, tensor in saved.items():
            is_plain = name_dtype(tensor.dtype) in PLAIN_FLOATS
            if name not in plain or (plain[name].is_floating_point() and not is_plain):
                raise MisuseError(
                    f"{name} belongs to quantized weights, whose files only their quantizer can "
                    "write: restore the model, and call its save_pretrained()"
                )
        del self._config.quantization_config

    def _encode_config(self, dtype: torch.dtype | None) -> dict[str, bytes]:
        """Return the config's files by their names. Engines take their dtype from it."""
        _set_dtype(self._config, dtype)
        with tempfile.TemporaryDirectory() as folder:
            self._config.save_pretrained(folder)
            return {path.name: path.read_bytes() for path in pathlib.Path(folder).iterdir()}


class _DefaultDtype(TorchFunctionMode):
    """Does for new tensors what `torch.set_default_dtype` would, but only in this thread.

    Another thread may be training while this one exports.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        takes_default = func in _FACTORIES and kwargs.get("dtype") is None
        if takes_default and result.is_floating_point():
            return result.to(self._dtype)
        return result


class _Converted(NamedTuple):
    """The source of a tensor of the files that is cut or joined from saved tensors."""

    block: str
    name: str


class _FileTensors:
    """Plans and reads the tensors of the files. It holds one converted block at a time.

    A block is one saved tensor, or those of a layer if the model joins tensors.
    """

    def __init__(self, model: Any, saved: Mapping[str, LazyTensor], read: ReadTensors) -> None:
        self._model = model
        self._converter = FileNameConverter(model.config, model)
        self._read_saved = read
        self._saved_by_block = defaultdict[str, dict[str, LazyTensor]](dict)
        """The saved tensors that need more than a new name."""
        self._held: dict[str, torch.Tensor] = {}
        self.tensors: dict[str, LazyTensor] = {}
        """The tensors of the files."""

        self._unsaved_names = set(model._keys_to_ignore_on_save or ())
        empty = {
            name: torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
            for name, tensor in saved.items()
            if name not in self._unsaved_names
        }
        # A tensor that is only renamed comes back as the same object.
        file_names = {id(tensor): name for name, tensor in self._convert(empty).items()}
        needs_whole_layers = _joins_tensors(model)
        for name, tensor in empty.items():
            if id(tensor) in file_names:
                self.tensors[file_names[id(tensor)]] = saved[name]
            else:
                block = find_block(name) if needs_whole_layers else name
                self._saved_by_block[block][name] = saved[name]
        for block, names in self._saved_by_block.items():
            self._plan_block(block, {name: empty[name] for name in names})

    def refuse_other_model(self) -> None:
        """Raise `MisuseError` unless the tensors are all that the config's model has in files."""
        fitting = {
            name
            for name, tensor in self._converter.in_files.items()
            if name in self.tensors and tuple(self.tensors[name].shape) == tensor.shape
        }
        unsaved = {self._converter.find_file_name(name) for name in self._unsaved_names}
        missing = [name for name in self._converter.list_missing(fitting) if name not in unsaved]
        if missing:
            raise MisuseError(
                f"the config describes a {type(self._model).__name__}, but the saved model lacks "
                f"its {join_names(missing, 3)}, or has other shapes there. Pass the config of the "
                "model as it was trained, with that model's class in config.architectures"
            )

    def read(self, sources: list[Any]) -> Iterator[torch.Tensor]:
        """Yield the values of these sources of `tensors`."""
        for is_converted, run in groupby(sources, lambda source: isinstance(source, _Converted)):
            batch = list(run)
            if is_converted:
                yield from map(self._take, batch)
            else:
                yield from self._read_saved(batch)

    def _plan_block(self, block: str, empty: dict[str, torch.Tensor]) -> None:
        for name, tensor in self._convert(empty).items():
            is_square = tensor.ndim == 3 and tensor.shape[1] == tensor.shape[2]
            if name in empty and is_square and _transposes_by_shape(self._model):
                raise MisuseError(
                    f"the matrices of {name} are square, so from_pretrained could not tell that "
                    "the model's files have them transposed: export without a config"
                )
            source = _Converted(block, name)
            self.tensors[name] = LazyTensor(tensor.dtype, tuple(tensor.shape), source)

    def _take(self, source: _Converted) -> torch.Tensor:
        if source.name not in self._held:
            self._held = {}  # Two blocks are never in memory together.
            saved = self._saved_by_block[source.block]
            values = self._read_saved([tensor.source for tensor in saved.values()])
            self._held = self._convert(dict(zip(saved, values, strict=True)))
        return self._held.pop(source.name)

    def _convert(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        ready = self._converter.convert(list(tensors.items()))
        return dict(ready + self._converter.flush())


def _read_config(config: Any) -> Any:
    """Return a config of transformers that the export may change."""
    if isinstance(config, transformers.PretrainedConfig):
        return copy.deepcopy(config)
    if not isinstance(config, str | os.PathLike):
        raise MisuseError(
            f"config is a {type(config).__name__}, but has to be a config of transformers or a "
            "folder that has one. For diffusers, leave it out, and export to "
            "FOLDER/diffusion_pytorch_model.safetensors"
        )
    try:
        return transformers.AutoConfig.from_pretrained(config, trust_remote_code=False)
    except (OSError, ValueError) as error:
        raise MisuseError(
            f"{config} is no folder with a config.json that transformers knows: {error}"
        ) from error


def _build_model(config: Any) -> Any:
    """Build the model without values, or return None if it brings its own code.

    The files of such a model have the names of its `state_dict()`.
    """
    architecture = config.architectures[0]
    if not hasattr(transformers, architecture):
        return None
    try:
        return build_meta_model(config)
    except Exception as error:
        raise MisuseError(
            f"transformers cannot build a {architecture} from this {type(config).__name__} "
            f"({error!r}): pass the config of the saved model"
        ) from error


def _joins_tensors(model: Any) -> bool:
    """Return whether some tensor of the model's files is made of several that are in memory."""
    return any(
        len(conversion.target_patterns) > 1 or "*" in conversion.target_patterns[0]
        for conversion in model._weight_conversions
        if hasattr(conversion, "operations")
    )


def _transposes_by_shape(model: Any) -> bool:
    """Return whether `from_pretrained` transposes some tensors only if their shapes do not fit."""
    from transformers.conversion_mapping import get_model_conversion_mapping

    return any(
        getattr(operation, "check_dims", False)
        for conversion in get_model_conversion_mapping(model, add_legacy=False)
        for operation in getattr(conversion, "operations", ())
    )


def _find_first_float_dtype(saved: Mapping[str, LazyTensor]) -> torch.dtype | None:
    """Return what transformers calls the dtype of a model."""
    dtypes = (tensor.dtype for tensor in saved.values())
    return next((dtype for dtype in dtypes if dtype.is_floating_point), None)


def _set_dtype(config: Any, dtype: torch.dtype | None) -> None:
    """Set the dtype of a config, and of the configs in it that have one, as `text_config` may."""
    config.dtype = dtype
    for name in config.sub_configs:
        inner = getattr(config, name, None)
        if getattr(inner, "dtype", None) is not None:
            _set_dtype(inner, dtype)
