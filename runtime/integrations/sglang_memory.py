"""Hold a fetched version in memory that SGLang's processes map, so that nothing copies it again."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from runtime.base import private_names
from runtime.base.tensors.tensor_names import get_dtype
from runtime.transport.segments import align_size
from runtime.transport.staging import MemoryPin
from runtime.weights.host_memory import allocate_segment, close_descriptor
from runtime.weights.planning.layouts import RankLayout
from runtime.weights.shards import LocalTensors


class SharedVersion:
    """New memory for the tensors of `layout`. It is pinned for `gpu`, if that is given.

    Each file is mapped twice. The transfer writes `targets`, whose mapping has its pages already.
    SGLang gets `tensors`, whose storages torch pickles as a descriptor instead of copying them.
    """

    def __init__(self, layout: RankLayout, gpu: torch.device | None) -> None:
        private_names.require(
            "updating SGLang", "torch", torch.UntypedStorage, "_new_shared_fd_cpu"
        )
        self.tensors: dict[str, torch.Tensor] = {}
        self._gpu = gpu
        self._views: dict[str, list[torch.Tensor]] = {}
        self._pins: list[MemoryPin] = []
        # Give each stack of experts its own file, which is freed if a conversion copies the stack.
        layouts_by_file = defaultdict[str, RankLayout](list)
        for tensor in layout:
            if not tensor.tied_to:
                layouts_by_file[tensor.name if len(tensor.shape) == 3 else ""].append(tensor)
        with torch.inference_mode(False):
            for file_layout in layouts_by_file.values():
                self._add_file(file_layout)
        self.tensors |= {each.name: self.tensors[each.tied_to] for each in layout if each.tied_to}
        self.targets = LocalTensors(layout, self._views)

    def _add_file(self, layout: RankLayout) -> None:
        sizes = [math.prod(tensor.shape) * tensor.item_bytes for tensor in layout]
        file_size = max(1, sum(map(align_size, sizes)))
        segment = allocate_segment(
            "runtime-sglang", file_size, content="SGLang's next version", remedy="run fewer engines"
        )
        memory = segment.begin_use()
        storage_class: Any = torch.UntypedStorage
        storage = storage_class._new_shared_fd_cpu(segment.fd, file_size)
        close_descriptor(segment)
        if self._gpu is not None:
            self._pins.append(MemoryPin("SGLang's next version"))
            self._pins[-1].try_once(memory, self._gpu)

        written_bytes = torch.frombuffer(memory, dtype=torch.uint8)
        shared_bytes = torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)
        offset = 0
        for tensor, size in zip(layout, sizes, strict=True):
            place = slice(offset, offset + size)
            dtype = get_dtype(tensor.dtype)
            self._views[tensor.name] = [written_bytes[place].view(dtype).view(tensor.shape)]
            self.tensors[tensor.name] = shared_bytes[place].view(dtype).view(tensor.shape)
            offset += align_size(size)


class KeepExpertViews(TorchFunctionMode):
    """Skips `contiguous()` for a stack of matrices that are each contiguous.

    transformers would copy both halves of `gate_up_proj`, only to split them into those matrices.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if func is torch.Tensor.contiguous and args[0].ndim == 3 and args[0][:1].is_contiguous():
            return args[0]
        return func(*args, **(kwargs or {}))
