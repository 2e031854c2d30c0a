"""Measure what two options of weight sync gain, each beside the runtime without that option."""

from __future__ import annotations

from bench import weights
from bench.results import Row
from bench.timing import RECEIVED, TRANSFER, UPDATE


def measure_rows(turns: int = 3) -> list[Row]:
    [slices] = weights.compare_slices(turns)
    [lora] = weights.compare_lora(min(turns, 2))
    whole = {"peers": [weights.WHOLE], "label": "runtime, without `sharded`"}
    merged = {"peers": [weights.MERGE_LORA], "label": "runtime, with `merge_lora`"}
    adapter = weights.ADAPTER_ONLY
    return [
        Row(slices.title, slices, TRANSFER, "GB/s", ours=weights.SLICED, **whole),
        Row(lora.title, lora, UPDATE, "ms", ours=adapter, **merged),
        Row("its bytes", lora, RECEIVED, "MB", ours=adapter, has_ratio=False, **merged),
    ]
