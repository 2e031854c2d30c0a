"""Decide what the user is told in the course of one standstill, and when to look at it again.

The box comes once. Anything less certain than a hang gets one line, and so does a new culprit.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from msgspec.structs import replace

from runtime.base.phrases import fold_names, format_duration
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.stalls import Announcement, Stall
from runtime.diagnosis.verdicts import DEADLOCK_KINDS, Culprit, Verdict

_MIN_LOOK_INTERVAL_S = 2.0
_MAX_LOOK_INTERVAL_S = 600.0
_NAME_LIMIT = 4


class Notice(NamedTuple):
    """What to show of a verdict: its box, or else `line`."""

    is_box: bool
    line: str = ""


def select_loudest(stalls: Sequence[Stall]) -> list[Stall]:
    """Return the stalls that a verdict is about. Roles that are not judged yet are left out if
    there are others.
    """
    announcements: tuple[Announcement, ...] = ("box", "line", "nothing")
    for announcement in announcements:
        selected = [stall for stall in stalls if stall.announcement == announcement]
        if selected:
            return selected
    return []


def soften(verdict: Verdict, stalls: Sequence[Stall]) -> Verdict:
    """Turn a hang into "busy" if its roles may be starting, setting up, or in a phase.

    `stalls` come from `select_loudest`. A deadlock stays what it is, since it never ends.
    """
    if stalls[0].announcement == "box" or verdict.verdict not in ("hang", "busy"):
        return verdict
    stall = max(stalls, key=lambda stall: stall.seconds)
    duration = format_duration(stall.seconds)
    if stall.phase:
        summary = f"{stall.role} has been in the phase '{stall.phase}' for {duration}"
    elif stall.lacks_only_steps:
        summary = f"{stall.role} has reported no new step for {duration}"
    elif stall.has_begun:
        summary = f"{stall.role} has made no progress for {duration}"
    else:
        summary = f"{stall.role} has shown no first step, collective or call in {duration}"
    return replace(verdict, verdict="busy", summary=f"{summary}; {describe_who_waits(verdict)}")


def describe_who_waits(verdict: Verdict) -> str:
    """Say in one line who waits for whom, as in "trainer-0 waits for reward-1 (asleep at ...)"."""
    culprit_names = {culprit.worker for culprit in verdict.culprits}
    waiting = {wait.worker for wait in verdict.waits} - culprit_names
    verb = "waits" if len(waiting) == 1 else "wait"
    if not verdict.culprits:
        if not verdict.waits:
            return "it is not known where"
        return f"{fold_names(waiting, _NAME_LIMIT)} {verb} in {verdict.waits[0].what}"

    first = verdict.culprits[0]
    state = describe_state(first)
    if any(describe_state(culprit) != state for culprit in verdict.culprits):
        state = f"{first.worker}: {state}"
    culprits = f"{fold_names(culprit_names, _NAME_LIMIT)} ({state})"
    if verdict.is_guess:
        return f"the cause is probably {culprits}"
    if not waiting:
        return f"see {culprits}"
    return f"{fold_names(waiting, _NAME_LIMIT)} {verb} for {culprits}"


def describe_state(culprit: Culprit) -> str:
    """Describe a culprit briefly, as in "asleep, data.py:88 in load_batch"."""
    if culprit.file is None:
        return culprit.state
    file_name = PurePosixPath(culprit.file).name
    return f"{culprit.state}, {file_name}:{culprit.line} in {culprit.function}"


class Standstill:
    """One standstill of a job, from its first verdict until its roles move again."""

    def __init__(self, stalls: Sequence[Stall], now: float) -> None:
        self.began_at = now - max(stall.seconds for stall in stalls)
        self.has_shown_box = False
        self.has_shown_anything = False
        self._noticed_at = now
        self._judged_at = now
        self._next_look_at = now
        self._judged_stalls: set[tuple[str, Announcement]] = set()
        self._workers: dict[str, WorkerActivity] = {}
        """The workers of the stalled roles, and the culprits, as of the last verdict."""
        self._roles: set[str] = set()
        self._named_culprits: set[frozenset[str]] = set()
        self._suspected_places: set[tuple[str, str | None, int | None]] | None = None
        """Where the culprits of the last verdict stood, if that verdict was a hang."""

    def needs_look(self, stalls: Sequence[Stall], now: float) -> bool:
        """Return whether it is time for new looks, or other roles have stalled since the last."""
        return now >= self._next_look_at or not _identify(stalls) <= self._judged_stalls

    def record(
        self,
        verdict: Verdict,
        stalls: Sequence[Stall],
        activities: Iterable[WorkerActivity],
        now: float,
    ) -> Notice | None:
        """Take in a verdict on `stalls`, and return what is new in it for the user, if anything."""
        culprits = frozenset(culprit.worker for culprit in verdict.culprits)
        self._judged_at = now
        self._judged_stalls |= _identify(stalls)
        self._roles = {stall.role for stall in stalls}
        self._workers = {
            worker.name: worker
            for worker in activities
            if worker.role in self._roles or worker.name in culprits
        }

        notice = self._choose_notice(verdict, stalls[0].announcement, culprits)
        if notice is not None:
            self._named_culprits.add(culprits)
            self.has_shown_anything = True
            self.has_shown_box |= notice.is_box

        # The longer a standstill lasts, the less likely is a new look to show something new.
        lasted_s = now - self._noticed_at
        interval_s = lasted_s / 2
        if not self.has_shown_box and stalls[0].announcement == "box":
            # A busy worker may come to hang, and two looks must agree on that.
            interval_s = max(stalls[0].limit_s / 3, lasted_s / 10)
        interval_s = min(max(interval_s, _MIN_LOOK_INTERVAL_S), _MAX_LOOK_INTERVAL_S)
        self._next_look_at = now + interval_s
        return notice

    def _choose_notice(
        self, verdict: Verdict, announcement: Announcement, culprits: frozenset[str]
    ) -> Notice | None:
        earlier_places = self._suspected_places
        self._suspected_places = None
        if verdict.verdict == "hang":
            self._suspected_places = {
                (culprit.worker, culprit.file, culprit.line) for culprit in verdict.culprits
            }

        is_deadlock = verdict.verdict in DEADLOCK_KINDS
        if verdict.verdict == "none" or (announcement == "nothing" and not is_deadlock):
            return None
        if not self.has_shown_box and verdict.verdict != "busy":
            # A worker that was seen at work may only be pausing between two pieces of it.
            was_seen_busy = culprits in self._named_culprits
            if is_deadlock or not was_seen_busy or earlier_places == self._suspected_places:
                return Notice(is_box=True)
        if not self.has_shown_anything:
            return Notice(is_box=False, line=verdict.summary)
        if culprits and culprits not in self._named_culprits:
            return Notice(is_box=False, line=f"now {describe_who_waits(verdict)}")
        return None

    def goes_on_in(self, stalls: Sequence[Stall], now: float) -> bool:
        """Return whether one of the roles of the last verdict has stood still ever since."""
        since_verdict_s = now - self._judged_at
        return any(
            stall.role in self._roles and stall.seconds >= since_verdict_s for stall in stalls
        )

    def measure_length(self, activities: Iterable[WorkerActivity], now: float) -> float | None:
        """Return how long the standstill has lasted, if one of its workers has moved since it was
        noticed. Otherwise return None.
        """
        idle_times = [
            worker.idle_s
            for worker in activities
            if worker.idle_s is not None and self._has_moved(worker)
        ]
        moved_at = now - min(idle_times, default=now)
        if not idle_times or moved_at < self._noticed_at:
            return None
        return moved_at - self.began_at

    def _has_moved(self, worker: WorkerActivity) -> bool:
        """Return whether a process of the last verdict has made progress since."""
        earlier = self._workers.get(worker.name)
        if earlier is None or earlier.incarnation != worker.incarnation or worker.idle_s is None:
            return False
        if earlier.idle_s is None or worker.progress_count != earlier.progress_count:
            return True
        # The end of a phase is not counted. The clock is no help here, since the time for which
        # a host was suspended is left out of its workers' idle times.
        return worker.idle_s < earlier.idle_s

    def is_outdated(self, activities: Iterable[WorkerActivity]) -> bool:
        """Return whether one of the standstill's workers has ended or was restarted."""
        incarnations = {worker.name: worker.incarnation for worker in activities}
        return any(
            incarnations.get(name) != worker.incarnation for name, worker in self._workers.items()
        )

    def compute_poll_interval(self, now: float) -> float:
        """Return how soon to ask whether the job moves again: after a second at first."""
        return max(1.0, (now - self._noticed_at) / 60)


def _identify(stalls: Sequence[Stall]) -> set[tuple[str, Announcement]]:
    return {(stall.role, stall.announcement) for stall in stalls}
