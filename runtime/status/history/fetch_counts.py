"""Say how many versions have come whole in spite of `fetch = "changes"`, and for what reasons."""

from __future__ import annotations

from collections import Counter, defaultdict

from runtime.base.text.phrases import format_count
from runtime.job.role_names import generalize_role
from runtime.status.history.time_records import JobTimes

_REASON_BY_KIND = {
    "new_copy": "the host had no earlier version",
    "skipped": "the host had skipped a version that another had fetched",
    "dense": "too many weights had changed",
    "sender_memory": "a sender lacked the memory for the earlier version",
    "no_base": "a sender no longer had the earlier version",
    "damaged": "the changes did not give the right checksum",
    "no_copy": "the host lacked the memory for a copy, or another receiver was writing it",
    "unshared": "the receiver has no load=, or has share=False",
}
"""The words for each `FetchKind` but "changes"."""


def sum_fetch_counts(times: JobTimes) -> dict[str, Counter[str]]:
    """Return for each role that has the setting how many of its fetches were of each kind."""
    counts_by_role = defaultdict[str, Counter[str]](Counter)
    for process in times.processes:
        if process.fetch_counts:
            counts_by_role[generalize_role(process.role)].update(process.fetch_counts)
    return dict(sorted(counts_by_role.items()))


def describe_fetch_counts(role: str, counts: Counter[str]) -> str:
    """Return how many versions have come as changes, and why the others have not."""
    as_changes = format_count(counts["changes"], "version")
    whole_count = counts.total() - counts["changes"]
    text = f"the hosts of {role} have fetched {as_changes} as changes, and {whole_count} whole"
    reasons = [
        f"{count} because {_REASON_BY_KIND.get(kind, kind)}"
        for kind, count in counts.most_common()
        if kind != "changes"
    ]
    return f"{text}: {'; '.join(reasons)}" if reasons else text
