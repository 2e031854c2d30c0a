"""Give the one answer that the screen, `why` and the page show, and say no more than is known.

A long download and a dead socket look alike from outside. So what the judge takes for a hang is
only a "stall", unless there is proof, or the time that the user allows is over.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from runtime.base.wait_records import DRAINING, DRAINING_ADVICE, REPEATS
from runtime.diagnosis.activity import is_phase_overdue
from runtime.diagnosis.culprits import describe_culprit
from runtime.diagnosis.judging import GUESS_NOTE, judge
from runtime.diagnosis.looks import JobLook, WorkerActivity
from runtime.diagnosis.observations import EXITED, HOST_IS_SILENT, observe_workers
from runtime.diagnosis.pauses import mention_pause
from runtime.diagnosis.stalls import Stall
from runtime.diagnosis.strands import Strand
from runtime.diagnosis.verdicts import Culprit, Verdict

_HALTED_STATES = ("stopped", EXITED, HOST_IS_SILENT)


def conclude(looks: Sequence[JobLook], stalls: Sequence[Stall]) -> Verdict:
    """Return the verdict on `stalls`, which come from `select_loudest` and may be none."""
    roles = [stall.role for stall in stalls if not stall.workers]
    verdict = judge(looks, roles, [name for stall in stalls for name in stall.workers])
    workers = [worker.activity for worker in looks[-1].workers]
    is_in_phase = _are_culprits_in_phases(verdict, workers)

    is_only_suspected = verdict.verdict == "hang" and not _is_proven(verdict)
    if is_only_suspected and (is_in_phase or stalls[0].announcement != "box"):
        verdict = _reduce_to_facts(verdict, max(stalls, key=lambda stall: stall.seconds))
    if verdict.verdict in ("busy", "stall") and _is_expected(verdict, stalls, is_in_phase):
        verdict = judge(looks, ())
    if verdict.verdict != "none":
        waits = [wait for worker in observe_workers(looks).values() for wait in worker.waits]
        if verdict.verdict != "busy" and any(wait.what.startswith(DRAINING) for wait in waits):
            verdict.notes = [*verdict.notes, DRAINING_ADVICE]
        return _name_repeated_prompts(verdict, looks)
    if all(worker.step is None for worker in workers):
        # No worker reports steps, so show what the workers are running. Calls and collectives alone
        # prove little: they also go on in a loop that polls, or that never ends.
        verdict.running = _describe_running_workers(looks, verdict)
    return mention_pause(verdict, workers, looks[-1].roles)


def _name_repeated_prompts(verdict: Verdict, looks: Sequence[JobLook]) -> Verdict:
    """Blame the prompts instead of the engines, if a loop stands still for their repeats."""
    # Also check the workers outside the stalled roles, if they wait for prompts that a stalled role
    # has to repeat. If a trainer reports no steps, only its engines are seen to stall, and not the
    # trainer itself.
    repeats_in_stalled_roles = tuple(f"{REPEATS} {role}." for role in verdict.roles)
    sentences = []
    for name, worker in observe_workers(looks).items():
        prefix = REPEATS if worker.activity.role in verdict.roles else repeats_in_stalled_roles
        subjects = [wait.what for wait in worker.waits if wait.what.startswith(prefix)]
        sentences += [f"{name} waits for {subject}" for subject in subjects]
    if sentences and verdict.verdict in ("busy", "stall"):
        return Verdict(
            "busy",
            waits=verdict.waits,
            summary=sentences[0],
            roles=verdict.roles,
            seconds=verdict.seconds,
        )
    return replace(verdict, notes=sentences + verdict.notes)


def _describe_running_workers(looks: Sequence[JobLook], verdict: Verdict) -> list[Culprit]:
    """Describe the workers that are in the user's code, and have no wait in the verdict."""
    waiting = {wait.worker for wait in verdict.waits}
    strands = [Strand(each) for name, each in observe_workers(looks).items() if name not in waiting]
    return [describe_culprit(strand) for strand in strands if strand.frames and not strand.is_idle]


def _are_culprits_in_phases(verdict: Verdict, workers: Sequence[WorkerActivity]) -> bool:
    in_phases = {worker.name for worker in workers if worker.phase and not is_phase_overdue(worker)}
    return bool(verdict.culprits) and all(each.worker in in_phases for each in verdict.culprits)


def _is_expected(verdict: Verdict, stalls: Sequence[Stall], is_in_phase: bool) -> bool:
    """Return whether a pause is so normal that not even its facts are worth mentioning."""
    if stalls[0].announcement == "nothing":
        return True
    if stalls[0].announcement != "facts if lasting" or verdict.verdict != "busy":
        return False
    # Keep quiet about a busy role that has never shown progress, unless others wait or stand still
    # too. Many programs work for hours without a step, a collective or a call.
    has_begun = any(stall.has_begun for stall in stalls)
    return is_in_phase or not (has_begun or verdict.waits or verdict.also_standing)


def _is_proven(hang: Verdict) -> bool:
    """Return whether the waits certainly end at a process that cannot go on by itself."""
    return not hang.is_guess and any(culprit.state in _HALTED_STATES for culprit in hang.culprits)


def _reduce_to_facts(hang: Verdict, stall: Stall) -> Verdict:
    summary = stall.describe_as_unproven()
    notes = [note for note in hang.notes if note != GUESS_NOTE]
    return replace(hang, verdict="stall", summary=summary, notes=notes)
