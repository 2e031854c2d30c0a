"""Describe a job's weights, checkpoints, calls, queues and rollouts, for `status` and the page.

Each subject gets only a few lines, however large the job is. Users' text is not escaped here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from itertools import chain
from math import inf

from runtime.base.text.phrases import fold_names, format_duration
from runtime.control.summaries import CheckpointStatus, ReplicaStatus, WeightsStatus
from runtime.status.records import JobStatus, WorkerStatus
from runtime.status.rollout_metrics import RolloutMetrics, find_rollout_metrics

_MAX_LINES = 4
_MAX_NAME_RANGES = 4


def list_highlights(status: JobStatus) -> dict[str, list[str]]:
    """Return the lines about each subject by its label. Of an unused feature there are none."""
    newest_checkpoints = sorted(status.checkpoints, key=lambda checkpoint: checkpoint.age_s)
    weights_lines = []
    for weights in status.weights[:_MAX_LINES]:
        weights_lines += _describe_weights(weights)
    weights_lines += describe_omitted(len(status.weights) - _MAX_LINES)
    workers = chain.from_iterable(status.roles.values())
    backends = {each.name: (each.weights_backend, each.gloo_reason) for each in workers}
    return {
        "weights": weights_lines + describe_backends(backends),
        "checkpoint": _shorten([_describe_checkpoint(each) for each in newest_checkpoints]),
        "call": _describe_oldest_calls(status),
        "queue": _describe_queue_drops(status),
        "rollouts": _describe_rollouts(status),
    }


def describe_version(replica: ReplicaStatus) -> str:
    """Return a text such as "version 10, lag 2"."""
    if replica.version is None:
        return "version unknown"
    lag = "unknown" if replica.lag is None else replica.lag
    return f"version {replica.version}, lag {lag}"


def describe_call(worker: WorkerStatus) -> str:
    """Return a text such as "score() for 12 s", or "" if the worker serves no call."""
    if worker.call_s is None:
        return ""
    return f"{worker.call}() for {format_duration(worker.call_s)}"


def describe_backends(backend_by_worker: Mapping[str, tuple[str, str]]) -> list[str]:
    """Return a line for each backend in these `Pulse.weights_backend`s, with one of its reasons."""
    lines = []
    for backend in ("gloo", "NCCL"):
        reasons = {name: why for name, (used, why) in backend_by_worker.items() if used == backend}
        if reasons:
            line = f"{fold_names(reasons, _MAX_NAME_RANGES)}: fetched by {backend}"
            reason = next(filter(None, reasons.values()), "")
            lines.append(f"{line}, since {reason}" if reason else line)
    return lines


def _describe_weights(weights: WeightsStatus) -> list[str]:
    """Return a line for the senders, and one for each version that replicas have, oldest first."""
    replicas = sorted(weights.replicas, key=lambda each: -inf if each.lag is None else -each.lag)
    workers_by_version = defaultdict[str, list[str]](list)
    for replica in replicas:
        workers_by_version[describe_version(replica)] += replica.workers
    replica_lines = [
        f"{fold_names(workers, _MAX_NAME_RANGES)}: {version}"
        for version, workers in workers_by_version.items()
    ]
    newest = "no version" if weights.version is None else f"version {weights.version}"
    return [f"{weights.name!r}: {newest} is published", *_shorten(replica_lines)]


def _describe_oldest_calls(status: JobStatus) -> list[str]:
    """Describe the oldest call of each role, so that one that never returns hides no other."""

    def get_age(worker: WorkerStatus) -> float:
        return -inf if worker.call_s is None else worker.call_s

    oldest = [max(workers, key=get_age) for workers in status.roles.values() if workers]
    oldest.sort(key=get_age, reverse=True)
    serving = [worker for worker in oldest if worker.call_s is not None]
    return _shorten([f"{worker.name}: {describe_call(worker)}" for worker in serving])


def _describe_queue_drops(status: JobStatus) -> list[str]:
    owners = [each for workers in status.roles.values() for each in workers if each.queue_drops]
    return _shorten([f"{owner.name}: {owner.queue_drops}" for owner in owners])


def _describe_rollouts(status: JobStatus) -> list[str]:
    """Describe each loop over `rollouts`. Those that have ended, such as evaluations, come last."""
    loops = {}
    for worker in chain.from_iterable(status.roles.values()):
        for method, loop in find_rollout_metrics(worker.metrics).items():
            loops[f"{worker.name}: {method}()"] = loop
    names = sorted(loops, key=lambda name: not loops[name].in_flight)
    return _shorten([f"{name}: {_describe_loop(loops[name])}" for name in names])


def _describe_loop(loop: RolloutMetrics) -> str:
    calls = f"{loop.in_flight:.0f} in flight"
    if loop.in_flight:
        calls += f", the oldest for {format_duration(loop.oldest_s)} (position {loop.oldest:.0f})"
    ages = f"mean staleness {loop.age_mean:.1f}, highest {loop.age_max:.0f}"
    counts = (
        f"{loop.repeated:.0f} retried, {loop.filtered:.0f} filtered, {loop.skipped:.0f} skipped"
    )
    if loop.put_off:
        counts += f", {loop.put_off:.0f} deferred"
    return f"{calls}; {ages}; {counts}"


def _describe_checkpoint(checkpoint: CheckpointStatus) -> str:
    text = f"{checkpoint.role}: step {checkpoint.step}, {format_duration(checkpoint.age_s)} ago"
    return f"{text}, in {checkpoint.path}" if checkpoint.path else text


def _shorten(lines: list[str]) -> list[str]:
    return lines[:_MAX_LINES] + describe_omitted(len(lines) - _MAX_LINES)


def describe_omitted(count: int) -> list[str]:
    """Return the line that stands for `count` items beyond a screen's limit, if there are any."""
    if count <= 0:
        return []
    return [f"… {count} more, which `status --json` lists"]
