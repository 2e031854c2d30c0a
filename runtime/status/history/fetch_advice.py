"""Say where `fetch = "host"` would shorten the updates of weights, or a host lacks room for it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from runtime.base.text.phrases import fold_names, format_size
from runtime.diagnosis.worker_state import LoopBottleneck
from runtime.job.role_names import generalize_role
from runtime.status.history.time_records import JobTimes, ProcessTime

_MIN_SHARE = 0.05
"""A smaller share of a role's time is not worth a model's size of host memory."""
_SETTING = "RUNTIME_WEIGHTS_FETCH=host"


class FetchAdvice(NamedTuple):
    """What it costs a role that several receivers of a host fetch the same weights."""

    share: float
    """The share of the role's time in which it has waited for such transfers."""
    copy_bytes: int
    """How much memory a host needs to fetch only once."""
    hosts_without_room: list[str]
    is_host_copy_on: bool


def find_fetch_advice(
    times: JobTimes, bottlenecks: Collection[LoopBottleneck], min_share: float = 0.0
) -> dict[str, FetchAdvice]:
    """Return the advice for each role whose repeated fetches hold the job up."""
    processes_by_role = defaultdict[str, list[ProcessTime]](list)
    for file in times.files:
        for process in file.processes:
            processes_by_role[generalize_role(process.role)].append(process)

    # A faster fetch is no gain if the trainer is the bottleneck, since the engines wait for it
    # anyway.
    is_trainer_slower = {bottleneck.cause for bottleneck in bottlenecks} == {"trainer"}
    advice_by_role = {}
    for role, processes in sorted(processes_by_role.items()):
        advice = _sum_fetches(processes)
        if advice is None:
            continue
        is_costly = advice.share >= max(min_share, _MIN_SHARE) and not is_trainer_slower
        # If the setting `fetch` already asks for a copy on each host, keep the advice even for
        # cheap fetches. The user then wants to know that a host lacks the memory for that copy.
        if is_costly or advice.is_host_copy_on:
            advice_by_role[role] = advice
    return advice_by_role


def describe_fetch_advice(role: str, advice: FetchAdvice) -> str:
    """Return the measured share and the remedy."""
    cost = (
        f"{role} waits {100 * advice.share:.0f} % of the time for weights that another receiver "
        "of the same host has fetched too"
    )
    size = format_size(advice.copy_bytes)
    if advice.hosts_without_room:
        hosts = fold_names(advice.hosts_without_room)
        lack = f"there is too little free memory on {hosts} to keep a copy of {size}"
        return f"{cost}. {_SETTING} cannot help, since {lack}"
    remedy = f"Set {_SETTING} in the env of the engines' role"
    return f"{cost}. {remedy}. Each host then fetches them once, and keeps {size} in memory"


def _sum_fetches(processes: list[ProcessTime]) -> FetchAdvice | None:
    fetches = [each.repeated_fetches for each in processes if each.repeated_fetches is not None]
    if not fetches:
        return None
    waited_s = sum(each.seconds for each in fetches)
    running_s = sum(each.counted_until - each.ready_at for each in processes)
    return FetchAdvice(
        # Cap the share at 1. The first fetch may have happened during start-up, which `running_s`
        # leaves out.
        share=waited_s / running_s if waited_s < running_s else 1.0,
        copy_bytes=max(each.copy_bytes for each in fetches),
        hosts_without_room=sorted({each.host for each in fetches if each.lacks_room}),
        is_host_copy_on=any(each.is_host_copy_on for each in fetches),
    )
