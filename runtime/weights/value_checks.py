"""Warn where a version arrives as it was sent, and yet the model lacks the trainer's values.

Each of these can also be meant, so none is refused, and a sender or receiver warns of each once.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection, Mapping

import torch

from runtime.base.logs import advisory
from runtime.base.text.phrases import format_count
from runtime.weights.forward_passes import is_in_forward_pass
from runtime.weights.planning.layouts import RankLayout
from runtime.weights.shards import LocalTensors, Weights

logger = logging.getLogger(__name__)

_VERSIONS_PER_OVERFLOW_CHECK = 16
"""That check takes nearly as long as the conversion, and a weight that overflows stays large."""


class ValueChecks:
    """The checks of one sender or receiver of the weights `name`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._warned_kinds: set[str] = set()
        self._conversions = itertools.count()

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

    def warn_of_unknown_names(self, unknown_names: list[str]) -> None:
        if unknown_names:
            self._warn(
                "unknown",
                f"the engine's model does not know {format_count(len(unknown_names), 'tensor')}, "
                f"such as {unknown_names[0]!r}, so what training changes there does not arrive",
            )

    def _warn(self, kind: str, text: str) -> None:
        if kind not in self._warned_kinds:
            self._warned_kinds.add(kind)
            logger.warning("the weights %r: %s", self._name, text)
