"""Describe how far an ended job has come: its last steps, metrics and checkpoints.

Users' text is not escaped here.
"""

from __future__ import annotations

from collections.abc import Sequence

from runtime.control.summaries import CheckpointStatus, LastReport
from runtime.job import format_actor_name
from runtime.status.rollout_metrics import is_rollout_metric

_MAX_ROLES = 8
_MAX_METRICS = 8


def describe_reports(reports: Sequence[LastReport]) -> list[str]:
    """Return a text such as "trainer-0: step 12, loss=0.5" for each role."""
    texts = []
    for report in reports:
        facts = [
            f"{name}={format_metric(value)}"
            for name, value in report.metrics.items()
            if not is_rollout_metric(name)
        ]
        if len(facts) > _MAX_METRICS:
            facts[_MAX_METRICS:] = [f"and {len(facts) - _MAX_METRICS} more"]
        if report.step is not None:
            facts.insert(0, f"step {report.step}")
        if facts:
            texts.append(f"{format_actor_name(report.role, report.rank)}: {', '.join(facts)}")
    return _keep_last_roles(texts)


def describe_saves(checkpoints: Sequence[CheckpointStatus]) -> list[str]:
    """Return a text such as "trainer last committed step 10 in /data/run" for each role."""
    texts = []
    for checkpoint in checkpoints:
        text = f"{checkpoint.role} last committed step {checkpoint.step}"
        texts.append(f"{text} in {checkpoint.path}" if checkpoint.path else text)
    return _keep_last_roles(texts)


def format_metric(value: float) -> str:
    """Round a metric to five digits. Large values are usually counts, and keep all their digits."""
    if 1e5 <= abs(value) < 1e15:
        return f"{value:.0f}"
    return f"{value:.5g}"


def _keep_last_roles(texts: list[str]) -> list[str]:
    if len(texts) <= _MAX_ROLES:
        return texts
    return [*texts[-_MAX_ROLES:], f"… {len(texts) - _MAX_ROLES} more, which `status --json` lists"]
