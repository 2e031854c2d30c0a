"""Report how a job has ended: in full to one agent, and to the others what their hosts need."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from runtime.control.failures import Death, find_root_cause, sort_causes_first
from runtime.control.membership.messages import JobEnd

_LATER_FAILURES_FOR_ALL = 16
"""How many failures after the first every agent gets. The failure box lists no more."""


class EndReport:
    """The failures of a job that has ended. They change no more, so they are sorted only once.

    `current` are those that have led to the end, and `known` all that the job remembers.
    """

    def __init__(self, current: list[Death], known: list[Death]) -> None:
        self.first = find_root_cause(current, known)
        self.others = [death for death in sort_causes_first(current) if death is not self.first]
        self._further_by_host: dict[str, list[Death]] = {}
        for death in self.others[_LATER_FAILURES_FOR_ALL:]:
            self._further_by_host.setdefault(death.host, []).append(death)

    def shorten_for_host(self, end: JobEnd, host: str) -> JobEnd:
        """Keep the first failures of `end` and those of `host`, and count the rest."""
        others = self.others[:_LATER_FAILURES_FOR_ALL] + self._further_by_host.get(host, [])
        unlisted = len(self.others) - len(others)
        return msgspec.structs.replace(end, others=others, unlisted_failures=unlisted)


def add_final_reports(end: JobEnd, reports: list[Death]) -> JobEnd:
    """Add to the failures what only their hosts know: the stderr tail and the log folder."""
    reports_by_process = {(report.name, report.incarnation): report for report in reports}

    def complete(death: Death) -> Death:
        report = reports_by_process.get((death.name, death.incarnation))
        if report is None:
            return death
        return replace(death, last_lines=report.last_lines, log_dir=report.log_dir)

    first = None if end.first is None else complete(end.first)
    return msgspec.structs.replace(end, first=first, others=list(map(complete, end.others)))
