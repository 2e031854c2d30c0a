"""Say how much of its time each role spends waiting for other roles, from samples of its pulses."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.worker_state import SOME_COLLECTIVE

WaitSample = Mapping[str, Counter[str]]
"""For each role, how many of its workers wait for each thing. "" counts those that do not wait."""

_MIN_SAMPLE_COUNT = 10
_MIN_SHARE = 0.1
_MAX_WAITS_SHOWN = 2


def sample_waits(activities: Iterable[WorkerActivity]) -> WaitSample:
    """Count what the workers wait for now. Leave out those that have not begun their work."""
    sample: dict[str, Counter[str]] = defaultdict(Counter)
    for activity in activities:
        if activity.idle_s is not None:
            sample[activity.role][activity.waiting_for] += 1
    return sample


def describe_waiting_shares(samples: Iterable[WaitSample]) -> list[str]:
    """Return a sentence for each role that has often been found waiting."""
    counts_by_role: dict[str, Counter[str]] = defaultdict(Counter)
    sample_counts: Counter[str] = Counter()
    for sample in samples:
        sample_counts.update(sample.keys())
        for role, counts in sample.items():
            counts_by_role[role].update(counts)

    notes = []
    for role, counts in sorted(counts_by_role.items()):
        shares = []
        for what, count in counts.most_common():
            share = count / counts.total()
            # An open collective may well overlap with computing. Slow ranks cover that case.
            if what not in ("", SOME_COLLECTIVE) and share >= _MIN_SHARE:
                shares.append(f"about {5 * round(20 * share)} % of the time for {what}")
        if shares and sample_counts[role] >= _MIN_SAMPLE_COUNT:
            notes.append(f"{role} waits {', and '.join(shares[:_MAX_WAITS_SHOWN])}")
    return notes
