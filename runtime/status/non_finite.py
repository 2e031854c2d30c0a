"""Describe the metrics that have become NaN or infinite, folded over workers and metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from runtime.base.phrases import fold_names
from runtime.errors import join_names
from runtime.plan.worker_spec import WorkerSpec
from runtime.status.event_log import JobEvent
from runtime.status.progress import NonFiniteValue

_MAX_NAMED_METRICS = 4
_MAX_NAMED_RANK_RANGES = 6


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
    return replace(event, text=_describe_first_values([event]))


def fold_non_finite_events(events: Iterable[JobEvent]) -> list[JobEvent]:
    """Return one "not finite" event for each role and restart. It names those that came first.

    A NaN spreads to other metrics and ranks within a step or two. Where it began tells most.
    """
    events_by_run: dict[tuple[str, int | None], list[JobEvent]] = defaultdict(list)
    for event in events:
        events_by_run[event.role, event.incarnation].append(event)

    folded = []
    for group in events_by_run.values():
        group.sort(key=lambda event: -1 if event.step is None else event.step)
        first = group[0]
        firsts = _select_equal_events(group)
        text = _describe_first_values(firsts)
        if len(firsts) < len(group):
            text += f"; {_describe_followers(group, firsts)}"
        folded.append(replace(first, text=text))
    return folded


def _select_equal_events(group: Sequence[JobEvent]) -> list[JobEvent]:
    """Return the events that one sentence can tell together with the first."""
    first = group[0]
    workers_by_metric: dict[str, set[str]] = defaultdict(set)
    alike = [event for event in group if (event.step, event.value) == (first.step, first.value)]
    for event in alike:
        workers_by_metric[event.metric].add(event.worker)
    workers = workers_by_metric[first.metric]
    return [event for event in alike if workers_by_metric[event.metric] == workers]


def _describe_first_values(events: Sequence[JobEvent]) -> str:
    first = events[0]
    value = "NaN" if first.value == "nan" else first.value
    when = "" if first.step is None else f" at step {first.step}"
    return f"{_join_metrics(events)} became {value}{when} in {_fold_workers(events)}"


def _describe_followers(group: Sequence[JobEvent], firsts: Sequence[JobEvent]) -> str:
    described = {(event.worker, event.metric) for event in firsts}
    others = [event for event in group if (event.worker, event.metric) not in described]
    when = "" if others[0].step is None else f" from step {others[0].step} on"
    return f"also not finite{when}: {_join_metrics(others)} in {_fold_workers(others)}"


def _join_metrics(events: Sequence[JobEvent]) -> str:
    return join_names(list(dict.fromkeys(event.metric for event in events)), _MAX_NAMED_METRICS)


def _fold_workers(events: Sequence[JobEvent]) -> str:
    return fold_names((event.worker for event in events), _MAX_NAMED_RANK_RANGES)
