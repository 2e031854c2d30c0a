"""Warn where a version arrives as it was sent, and yet the model lacks the trainer's values.

Each of these can also be meant, so none is refused, and a sender or receiver warns of each once.
"""

from __future__ import annotations

import itertools
import logging
import sys
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch

from runtime.base.logs import advisory
from runtime.base.tensors.local_shards import is_sharded, is_storage_freed
from runtime.base.tensors.module_facts import are_buffers_alike
from runtime.base.tensors.tensor_names import PLAIN_FLOATS, name_dtype
from runtime.base.text.phrases import format_count
from runtime.weights import checksums
from runtime.weights.forward_passes import is_in_forward_pass
from runtime.weights.planning.layouts import RankLayout
from runtime.weights.shards import LocalTensors, Weights

logger = logging.getLogger(__name__)

_EQUAL_VERSIONS_TO_WARN = 4
"""A first step of warm-up, or a step that was skipped, leaves a few versions equal."""
_VERSIONS_PER_OVERFLOW_CHECK = 16
"""That check takes nearly as long as the conversion, and a weight that overflows stays large."""
_WATCHED_TENSORS = 8
"""How many of a receiver's tensors are sampled, to notice that its program has discarded them."""

ModelSamples = dict[tuple[str, torch.Size], np.ndarray]


class _Checks:
    def __init__(self, name: str) -> None:
        self._name = name
        self._warned_kinds: set[str] = set()
        self._conversions = itertools.count()

    @advisory
    def check_no_merged_adapter(self, weights: Weights | None) -> None:
        """Warn of a model of peft that is merged, since the other side cannot know that."""
        if "peft" not in sys.modules or not isinstance(weights, torch.nn.Module):
            return
        if any(vars(module).get("merged_adapters") for module in weights.modules()):
            self._warn(
                "merged",
                "the model's adapter is merged. Unless it is merged in the senders and in all "
                "receivers, it counts twice or not at all. Leave it unmerged, and for an engine "
                "without peft write WeightSender(..., merge_lora=True)",
            )

    @advisory
    def check_no_overflow(self, tensors: LocalTensors, names: Collection[str]) -> None:
        """Warn if one of the tensors `names`, which were converted to float16, is infinite."""
        if not names or "overflow" in self._warned_kinds:
            return
        if next(self._conversions) % _VERSIONS_PER_OVERFLOW_CHECK:
            return
        for piece, view in tensors.list_views():
            if piece.name in names and torch.stack(view.aminmax()).isinf().any():
                self._warn(
                    "overflow",
                    f"{piece.name!r} has infinite values after its conversion to float16, which "
                    "holds no more than 65,504: use bfloat16",
                )
                return

    def _warn(self, kind: str, text: str) -> None:
        if kind not in self._warned_kinds:
            self._warned_kinds.add(kind)
            logger.warning("the weights %r: %s", self._name, text)


class SenderChecks(_Checks):
    """What one process has noticed about the versions that it publishes."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._last_version: int | None = None
        self._last_samples: checksums.Samples = []
        self._last_fingerprint: int | None = None
        self._equal_count = 0

    @advisory
    def check_versions_differ(
        self, version: int, copy: LocalTensors, samples: checksums.Samples
    ) -> None:
        """Warn if new versions keep having the same values."""
        if not any(samples) or version == self._last_version or "equal" in self._warned_kinds:
            return
        self._last_version = version
        if samples != self._last_samples:
            self._last_samples = samples
            self._last_fingerprint = None
            self._equal_count = 1
            return

        # A step with a small learning rate changes few values in bfloat16, so read them all. The
        # first of these versions was only sampled.
        fingerprint = checksums.fingerprint_tensors(copy)
        is_equal = self._last_fingerprint in (None, fingerprint)
        self._equal_count = self._equal_count + 1 if is_equal else 1
        self._last_fingerprint = fingerprint
        if self._equal_count == _EQUAL_VERSIONS_TO_WARN:
            self._warn(
                "equal",
                f"the last {_EQUAL_VERSIONS_TO_WARN} versions, up to {version}, have the same "
                "values in this rank. Unless its layers are frozen or its gradients are zero, as "
                "when all rewards are equal, the sender may have been given copies, such as "
                "gathered tensors. Then write publish(version, tensors=...)",
            )


class ReceiverChecks(_Checks):
    """What one receiver has noticed about its model."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._received_samples: ModelSamples = {}

    @advisory
    def check_no_forward_runs(self, weights: Weights | None) -> None:
        """Warn if a thread is inside the model's forward, which would mix two versions."""
        if weights is not None and is_in_forward_pass(weights):
            self._warn(
                "forward",
                "a thread is in the model's forward while update() writes, so its result mixes "
                "two versions: pause generation until update() has returned",
            )

    @advisory
    def check_unsent_buffers(self, own: LocalTensors, offered: Mapping[str, list[float]]) -> None:
        """Warn if a buffer that no update writes is not as the sender has it."""
        for name in offered.keys() & own.unsent_buffers.keys():
            values = read_buffer(own.unsent_buffers[name])
            if len(values) != len(offered[name]):
                continue  # A cache grows with its use.
            if not are_buffers_alike(values, offered[name]):
                self._warn(
                    "buffer",
                    f"the buffer {name!r} differs from the sender's, and is not sent, since no "
                    "state dict has it. Unless it is a cache or a counter, the model computes "
                    "something else. After to_empty(), initialize such buffers yourself",
                )

    @advisory
    def check_float32_is_kept(self, wanted: RankLayout, sent_dtypes: Mapping[str, str]) -> None:
        """Warn if a model of 16 bits keeps a tensor in float32 that arrives with fewer bits."""
        half_dtypes = ("bfloat16", "float16")
        if not any(tensor.dtype in half_dtypes for tensor in wanted):
            return
        for tensor in wanted:
            if tensor.dtype == "float32" and sent_dtypes.get(tensor.name) in half_dtypes:
                self._warn(
                    "float32",
                    f"the receiver keeps {tensor.name!r} in float32, but it is sent as "
                    f"{sent_dtypes[tensor.name]}. If the trainer has more bits, leave out dtype=",
                )

    def check_loader_used_all(self, ignored_names: list[str]) -> None:
        if ignored_names:
            self._warn(
                "ignored",
                f"load= has neither read nor kept {format_count(len(ignored_names), 'tensor')}, "
                f"such as {ignored_names[0]!r}. Unless another thread has loaded them, the model "
                "keeps its old values there: check that it knows these names",
            )

    @advisory
    def remember_values(self, weights: Weights | None) -> None:
        """Sample the model, which has just received a version."""
        self._received_samples = sample_model(weights)

    @advisory
    def check_values_are_kept(self, weights: Weights | None, version: int) -> None:
        """Warn if the model is clearly not what it was after its last update."""
        if "discarded" in self._warned_kinds:
            return
        for (name, shape), samples in sample_model(weights).items():
            received = self._received_samples.get((name, shape))
            if received is not None and not checksums.are_close(received, samples).all():
                self._warn(
                    "discarded",
                    f"{name!r} no longer has the values of version {version}, which update() "
                    "does not fetch a second time. After discarding the weights, as an engine's "
                    "sleep may, close this receiver and create a new one",
                )


@advisory
def read_buffers(buffers: Mapping[str, torch.Tensor]) -> dict[str, list[float]]:
    """Return the values that a sender offers for `check_unsent_buffers`."""
    return {name: read_buffer(buffer) for name, buffer in buffers.items()}


def read_buffer(buffer: torch.Tensor) -> list[float]:
    return buffer.detach().cpu().flatten().tolist()


def sample_model(weights: Weights | None) -> ModelSamples:
    """Sample a few of the local tensors, by name and shape. This is quick enough for polling."""
    if weights is None:
        return {}
    named: list[tuple[str, Any]]
    if isinstance(weights, torch.nn.Module):
        named = list(weights.named_parameters())
    else:
        named = list(weights.items())
    stride = len(named) // _WATCHED_TENSORS + 1
    samples = {}
    for name, value in named[::stride]:
        local = getattr(value, "local", value)  # A `TensorShard` has its tensor there.
        if is_sharded(local):
            local = local.detach().to_local()
        is_plain = type(local) in (torch.Tensor, torch.nn.Parameter) and not local.is_meta
        if not is_plain or name_dtype(local.dtype) not in PLAIN_FLOATS:
            continue
        if local.numel() and not is_storage_freed(local):
            samples[name, local.shape] = checksums.take_samples([local.detach()]).cpu().numpy()
    return samples
