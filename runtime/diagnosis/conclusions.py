"""Give the one answer that the screen, `why` and the page show, and say no more than is known.

A long download and a dead socket look alike from outside. So what the judge takes for a hang is
only a "stall", unless there is proof, or the time that the user allows is over.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from runtime.base.phrases import fold_names, format_duration
from runtime.diagnosis.judging import GUESS_NOTE, judge
from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.observations import EXITED, HOST_IS_SILENT
from runtime.diagnosis.pauses import mention_pause
from runtime.diagnosis.stalls import Stall
from runtime.diagnosis.verdicts import Verdict

_MAX_NAME_RANGES = 4
_HALTED_STATES = ("stopped", EXITED, HOST_IS_SILENT)


def conclude(looks: Sequence[JobLook], stalls: Sequence[Stall]) -> Verdict:
    """Return the verdict on `stalls`, which come from `select_loudest` and may be none."""
    roles = [stall.role for stall in stalls if not stall.workers]
    verdict = judge(looks, roles, [name for stall in stalls for name in stall.workers])
    workers = [worker.activity for worker in looks[-1].workers]
    in_phases = {
        worker.name
        for worker in workers
        if worker.phase and worker.phase_s <= (worker.phase_timeout_s or worker.phase_s)
    }
    named = {culprit.worker for culprit in verdict.culprits}
    is_in_phase = bool(named) and named <= in_phases

    if verdict.verdict == "hang" and not _is_proven(verdict):
        if is_in_phase or stalls[0].announcement != "box":
            verdict = _reduce_to_facts(verdict, max(stalls, key=lambda stall: stall.seconds))
    elif verdict.verdict == "busy" and stalls[0].announcement == "facts if lasting":
        # Work is to be expected in a phase, and in a program that never shows progress.
        holds_up_others = verdict.waits or verdict.also_standing
        has_begun = any(stall.has_begun for stall in stalls)
        if is_in_phase or not (has_begun or holds_up_others):
            verdict = judge(looks, ())

    if stalls and stalls[0].announcement == "nothing" and verdict.verdict in ("busy", "stall"):
        verdict = judge(looks, ())
    if verdict.verdict == "none":
        return mention_pause(verdict, workers, looks[-1].roles)
    return verdict


def _is_proven(hang: Verdict) -> bool:
    """Return whether the waits certainly end at a process that cannot go on by itself."""
    return not hang.is_guess and any(culprit.state in _HALTED_STATES for culprit in hang.culprits)


def _reduce_to_facts(hang: Verdict, stall: Stall) -> Verdict:
    who = fold_names(stall.workers, _MAX_NAME_RANGES) or stall.role
    verb = "have" if len(stall.workers) > 1 else "has"
    duration = format_duration(stall.seconds)
    if stall.phase:
        fact = f"{who} {verb} been in the phase '{stall.phase}' for {duration}"
    elif stall.workers:
        fact = f"{who} {verb} been at the same work for {duration}"
    elif stall.has_begun:
        fact = f"{who} {verb} made no progress for {duration}"
    else:
        fact = f"{who} {verb} shown no first step, collective or call in {duration}"
    notes = [note for note in hang.notes if note != GUESS_NOTE]
    return replace(hang, verdict="stall", summary=f"{fact}, which may be a pause", notes=notes)
