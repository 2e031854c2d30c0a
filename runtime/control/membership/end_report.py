"""Report how a job has ended: in full to one agent, and to the others what their hosts need.

A full report for each agent would grow with hosts times ranks. So an agent gets the failures that
the box shows, those of its own host, and a count of the rest. The master has all. So has the first
host that is left, since a launcher may have no link to the master.
"""

from __future__ import annotations

import dataclasses

from msgspec.structs import replace

from runtime.control.failures import Death
from runtime.control.membership.messages import JobEnd, PackedEnd
from runtime.control.packing import pack_uncompressed

_LATER_FAILURES_FOR_ALL = 16
"""How many failures after the first every agent gets. The failure box lists no more."""


class EndReport:
    """The `end` of a job, with its failures indexed by host. They change no more after the end."""

    def __init__(self, end: JobEnd) -> None:
        self._end = end
        self._packed_failures = [pack_uncompressed(death) for death in end.others]
        self._brief_failures = [
            pack_uncompressed(_drop_traceback(death))
            for death in end.others[:_LATER_FAILURES_FOR_ALL]
        ]
        self._places_by_host: dict[str, list[int]] = {}
        for place, death in enumerate(end.others):
            self._places_by_host.setdefault(death.host, []).append(place)

    def select_for_node(self, number: int, host: str) -> PackedEnd:
        """Return the end with the first failures and those of one host, and count the rest."""
        end = self._end
        # Give the full list to the first host that is not lost. A launcher without a link to the
        # master takes the job's outcome from that host.
        is_first_host = all(earlier in end.lost_hosts for earlier in range(number))
        others = self._packed_failures
        if not is_first_host and len(others) > _LATER_FAILURES_FOR_ALL:
            others_by_place = dict(enumerate(self._brief_failures))
            for place in self._places_by_host.get(host, ()):
                others_by_place[place] = self._packed_failures[place]
            others = list(others_by_place.values())
        unlisted_count = len(end.others) - len(others)
        return PackedEnd(replace(end, others=[], unlisted_failures=unlisted_count), others)


def _drop_traceback(death: Death) -> Death:
    """Return a later failure without its traceback, which the failure box does not show."""
    if "traceback" not in death.error:
        return death
    return dataclasses.replace(death, error=death.error | {"traceback": ""})


def add_final_reports(end: JobEnd, reports: list[Death]) -> JobEnd:
    """Add to the failures what only their hosts know: the stderr tail and the log folder."""
    reports_by_process = {(report.name, report.incarnation): report for report in reports}

    def complete(death: Death) -> Death:
        report = reports_by_process.get((death.name, death.incarnation))
        if report is None:
            return death
        return dataclasses.replace(death, last_lines=report.last_lines, log_dir=report.log_dir)

    first = None if end.first is None else complete(end.first)
    return replace(end, first=first, others=[complete(death) for death in end.others])
