"""Describe the metrics that have become NaN or infinite, folded over workers and metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from runtime.base.text.phrases import fold_names
from runtime.errors import join_names
from runtime.plan.worker_spec import WorkerSpec
from runtime.status.history.event_log import JobEvent
from runtime.status.progress import NonFiniteValue

_MAX_NAMED_METRICS = 4
_MAX_NAME_RANGES = 6


def make_non_finite_event(spec: WorkerSpec, found: NonFiniteValue) -> JobEvent:
    """Return the event for the first value of a worker's metric that is not finite."""
    event = JobEvent(
        kind="not finite",
        text="",
        worker=spec.info.name,
        role=spec.info.role,
        host=spec.info.host,
        incarnation=spec.incarnation,
        step=found.step,
        metric=found.metric,
        value=str(found.value),
    )
    return replace(event, text=f"{event.metric} {_describe_spread([event])}")


def fold_non_finite_events(events: Iterable[JobEvent]) -> list[JobEvent]:
    """Fold "not finite" events into one for each metric of a role, with the earliest step first.

    It names the workers that came first, and then those to which the value has spread. Metrics of
    which the same is to be said share an event. A restarted role gets new ones.
    """
    events_by_metric: dict[tuple[str, int | None, str], list[JobEvent]] = defaultdict(list)
    for event in sorted(events, key=lambda event: event.step or 0):
        events_by_metric[event.role, event.incarnation, event.metric].append(event)

    firsts_by_predicate: dict[str, list[JobEvent]] = defaultdict(list)
    for metric_events in events_by_metric.values():
        firsts_by_predicate[_describe_spread(metric_events)].append(metric_events[0])
    return [
        replace(firsts[0], text=f"{_join_metrics(firsts)} {predicate}")
        for predicate, firsts in firsts_by_predicate.items()
    ]


def _describe_spread(events: Sequence[JobEvent]) -> str:
    """Describe the sorted events of one metric, as in "became NaN at step 7 in trainer-2"."""
    first = events[0]
    alike = [event for event in events if (event.step, event.value) == (first.step, first.value)]
    others = [event for event in events if (event.step, event.value) != (first.step, first.value)]

    text = "became NaN" if first.value == "nan" else f"became {first.value}"
    if first.step is not None:
        text += f" at step {first.step}"
    text += f" in {_fold_workers(alike)}"
    if first.incarnation:
        text += f" (attempt {first.incarnation})"
    if others:
        text += f"; then also not finite in {_fold_workers(others)}"
    return text


def _join_metrics(events: Sequence[JobEvent]) -> str:
    return join_names([event.metric for event in events], _MAX_NAMED_METRICS)


def _fold_workers(events: Sequence[JobEvent]) -> str:
    return fold_names((event.worker for event in events), _MAX_NAME_RANGES)
