"""Show how far a map is: as a bar, and as the metrics that `status` and the dashboard read."""

from __future__ import annotations

import time

from runtime.calls import context
from runtime.datasets.cache.progress_bar import ProgressBar
from runtime.worker.identity import publish_metrics

_INTERVAL_S = 0.5


class MapDisplay:
    """The progress of one launch, before which `resumed` of the `total` inputs were done."""

    def __init__(self, title: str, total: int, resumed: int) -> None:
        self._total = total
        self._resumed = resumed
        self._bar = ProgressBar(title, total, unit="input", initial=resumed)
        self._started_at = time.monotonic()
        self._next_update_at = 0.0

    def update(self, done: int, failed: int, now: float) -> None:
        if now < self._next_update_at:
            return
        self._next_update_at = now + _INTERVAL_S
        left = self._total - done - failed
        metrics: dict[str, float] = {"done": done, "failed": failed, "left": left}
        if done > self._resumed and now > self._started_at:
            metrics["per_s"] = (done - self._resumed) / (now - self._started_at)
            metrics["left_s"] = left / metrics["per_s"]
        self._bar.postfix = f"{failed} failed, {left} left"
        self._bar.report(self, done - self._resumed)
        identity = context.get_identity()
        # No agent reads the reports of a program that has only attached to its job.
        if identity is not None and identity.info.role in identity.job.roles:
            publish_metrics({f"map/{name}": value for name, value in metrics.items()})

    def close(self, done: int, failed: int) -> None:
        self._next_update_at = 0.0
        with self._bar:
            self.update(done, failed, time.monotonic())
