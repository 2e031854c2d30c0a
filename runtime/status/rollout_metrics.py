"""Carry the numbers of a loop over `runtime.data.rollouts` among a worker's metrics.

So they reach `status`, the dashboard's curves and Prometheus without a message of their own.
The counts of skipped prompts also go to the launcher, when their worker has exited.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from math import isfinite
from typing import NamedTuple

from runtime.base.text.phrases import format_count

_PREFIX = "rollouts/"
_MAX_METHOD_LENGTH = 29
"""With a longer name, the progress file would shorten the names of the metrics."""


class RolloutMetrics(NamedTuple):
    """One loop, as it was when it last waited for a batch."""

    in_flight: float
    oldest: float
    """The position of the prompt whose call has been in flight for longest."""
    oldest_s: float
    age_mean: float
    age_max: float
    """The ages are those of the last batch's results, in batches."""
    repeated: float
    filtered: float
    skipped: float
    put_off: float = 0
    """How many prompts wait for their last try. The records of earlier versions lack this."""

    def name_values(self, method: str) -> dict[str, float]:
        """Return the metrics by the names under which a worker reports them."""
        prefix = f"{_PREFIX}{method[-_MAX_METHOD_LENGTH:]}/"
        return {prefix + field: value for field, value in self._asdict().items()}


def is_rollout_metric(name: str) -> bool:
    """Return whether a metric is a loop's. "rollouts/skipped" names no method, so it is not."""
    loop, _, field = name.rpartition("/")
    return loop.startswith(_PREFIX) and field in RolloutMetrics._fields


def find_rollout_metrics(metrics: Mapping[str, float]) -> dict[str, RolloutMetrics]:
    """Return the loops among a worker's metrics, by their methods."""
    values_by_method = defaultdict[str, dict[str, float]](dict)
    for name, value in metrics.items():
        if is_rollout_metric(name) and isfinite(value):
            method, _, field = name.removeprefix(_PREFIX).rpartition("/")
            values_by_method[method][field] = value
    # Skip a loop whose metrics are incomplete, as they may be once the worker has reached its limit
    # on metrics.
    required = set(RolloutMetrics._fields) - set(RolloutMetrics._field_defaults)
    return {
        method: RolloutMetrics(**values)
        for method, values in values_by_method.items()
        if required.issubset(values)
    }


def describe_skips(skipped_by_method: Mapping[str, int]) -> list[str]:
    """Return the lines for a job's last screen, where each prompt's own warning may be days old."""
    return [
        f"the rollouts of {method}() have skipped {format_count(count, 'prompt')} that kept failing"
        for method, count in skipped_by_method.items()
        if count
    ]
