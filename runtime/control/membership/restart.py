"""What follows when a worker ends or a host is lost: a restart, or the end of the job. Functions on the `JobState`.

    gang    one fails: the others of the role are stopped, then all start again
    one     only the one that failed starts again
    never   a failure is the end of the job

Each role (gang) or actor (one) may be restarted `max` times; a lost host uses up none of these. An event only marks actors
as due. `advance` then does whatever has become possible.
Where a failure is its host's (`bad_hosts.py`), the restart takes place on another one.

What a worker does after it was asked to stop is no failure, unless it loses a save in a job that would count as finished.
Which failure was the first is decided when all are known (`failures.py`).
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import asdict, replace

from runtime.control.failures import HOST_LOST, Death, find_first_failure, sort_causes_first
from runtime.control.membership import bad_hosts, last_saves, placement, stop_order
from runtime.control.membership.state import Actor, JobState, Role
from runtime.control.state_machine import Changed, Emit, Message
from runtime.errors import join_names
from runtime.job import WITNESS

_SAME_FAILURES = 3
_FAILURES_KEPT = 256
_RESTART_GRACE_S = 2.0
"""For the ranks of a gang that has lost one: they cannot save a whole step any more."""


def ended(job: JobState, actor: Actor, report: Message) -> None:
    """Take the report that a process has ended.

    `report` has fields of a `Death`, and two more. `stopped` says that the end is its agent's
    doing. `sent` is when the report was made, by the same clock as `host_time`.
    """
    role = job.roles[actor.role]
    want = actor.desired
    death = _read_death(job, actor, report)
    actor.desired, actor.code = "", death.exit_code
    job.fence(actor, death.cause)
    if not death.exit_code or role.policy == "none":
        return
    if job.code == 0 and death.has_lost_a_save:
        job.code = None
        job.reason = f"{actor.name} could not save at the end of the job"
    elif job.code is not None:
        # The job has finished, or is stopped from outside. Nothing changes its exit code.
        if death.has_lost_a_save:
            last_saves.note_failure(job, role.name, death.summary)
        return
    elif want != "run":
        dismissed = job.stage == "running" and not actor.start_pending
        if dismissed or _only_obeyed(role, report):
            return
    job.failures.append(death)
    if want != "run" or job.stage != "running":
        return
    is_final = death.error.get("final") and not bad_hosts.shows_unfit_host(job, actor, death)
    if role.policy == "never" or is_final:
        _give_up(job, role, role.actors, "")
    else:
        role.restarting |= role.policy == "gang"
        job.set_due(role.actors if role.restarting else [actor], True)


def _read_death(job: JobState, actor: Actor, report: Message) -> Death:
    who = {key: getattr(actor, key) for key in ("name", "role", "rank", "host", "incarnation")}
    age_s = 0.0
    if report.get("host_time") is not None:
        age_s = report["sent"] - report["host_time"]
    return Death.of({**report, **who, "attempt": actor.incarnation, "job_time": job.now - age_s})


def lose(job: JobState, number: int, cause: str, fate: str = "lost") -> None:
    """Take a host out of the job, and its processes with it. `fate` is the word for the user."""
    node = job.nodes[number]
    if node.state == "lost":
        return
    node.state, node.cause = "lost", cause
    job.out.append(Changed("stage"))
    if job.stage in ("new", "running"):
        job.say(f"host {node.name} is {fate}: {cause}")
        job.hosts_changed()
    for actor in job.actors():
        if actor.node == number:
            if actor.desired or actor.live:
                job.declare_lost(actor)
                ended(
                    job,
                    actor,
                    {"code": 0 if actor.returned else HOST_LOST, "cause": cause, "lost": True},
                )
            actor.displaced, job.roles[actor.role].deadline = actor.start_pending, None
    spares = [
        n
        for n, other in enumerate(job.nodes)
        if other.spare and other.role != WITNESS and other.state != "lost"
    ]
    is_replaced = any(other.replaces == number for other in job.nodes)
    if spares and not (node.spare or is_replaced) and job.stage in ("new", "running"):
        placement.promote(job, spares[0], number)
    if node.has_launcher:
        stop_job(
            job,
            f"host {node.name}, where the job was launched, was lost: {cause}",
            HOST_LOST,
            grace_s=_RESTART_GRACE_S,
        )
    if node.agent:
        job.drop_claims(node.agent)
        job.out.append(Emit({"kind": "lost", "peer": node.agent, "cause": cause}))


def renew(job: JobState, role: Role, why: str, grace_s: float | None = None) -> None:
    """Start all actors of a role anew, though none has failed."""
    if not role.restarting and not role.removing:
        role.restarting = True
        role.renewing = True
        job.set_due(role.actors, True)
        job.stop(role, why, grace_s)


def dismiss(
    job: JobState, role: Role, actors: list[Actor], why: str, grace_s: float | None = None
) -> None:
    """These actors, which are all of the role or have no process, are not started again. The job goes on."""
    job.set_due(actors, False)
    _forgive(job, _failures_of(job, actors))
    role.deadline = None
    if len(actors) == len(role.actors):
        role.restarting = False
        job.stop(role, why, grace_s)


def stop_job(
    job: JobState,
    reason: str,
    code: int | None = None,
    stage: str = "stopping",
    grace_s: float | None = None,
) -> None:
    """End the job. Without `code` it fails, with the code of its first failure."""
    # A job that has failed, or has lost its launcher, cannot finish a step any more.
    is_orderly = code not in (None, HOST_LOST)
    if job.stage in ("stopping", "ended"):
        if not is_orderly:
            stop_order.stop_the_rest(job)
        return
    job.enter(stage)
    job.reason = reason
    job.code = code
    for role in job.roles.values():
        role.deadline = None
        job.set_due(role.actors, False)
    why = reason or ("the job has failed" if code is None else "the job is finished")
    stop_order.stop_drivers(job, why, grace_s or job.settings.stop_timeout_s)
    if not is_orderly:
        stop_order.stop_the_rest(job)


def advance(job: JobState) -> None:
    """Start what is due and can be started; end the job when it is over."""
    if job.stage == "running":
        _advance_roles(job)
    if job.stage == "running" and not job.held:
        _maybe_finish(job)
    stop_order.advance(job)
    if job.stage in ("stopping", "finishing") and not any(
        r.has_processes for r in job.roles.values()
    ):
        job.enter("ended")
        job.draining = None
        job.out.append(Emit({"kind": "ended"}))
        job.deadline = None
        for node in range(len(job.nodes)):
            job.wake(node)


def remove(job: JobState, role: Role, why: str, grace_s: float | None = None) -> None:
    """Stop the workers of a role. It is forgotten when they have ended."""
    role.removing = True
    role.driver = False
    dismiss(job, role, role.actors, why, grace_s)


def _remove_orphaned_groups(job: JobState) -> None:
    """Remove the worker groups whose cluster has ended, as it does with the process that made it.

    Nobody could restart or shut down such a group, and its GPUs would be lost to the job."""
    for role in job.roles.values():
        is_orphaned = role.reservation and role.reservation not in job.reservations
        if is_orphaned and not role.removing:
            remove(job, role, "the process that made its group has ended")


def _advance_roles(job: JobState) -> None:
    _remove_orphaned_groups(job)
    for role in [role for role in job.roles.values() if role.removing and not role.has_processes]:
        job.lay_out(role, [], "its role was removed")
        del job.roles[role.name]
        if not any(other.added == role.added for other in job.roles.values()):
            job.programs.pop(role.added, None)
    _drop_unfit_hosts(job)
    waiting = _leave_failing_hosts(job)
    # Elastic roles first: one that shrinks frees the roles that are collocated with it.
    for role in sorted(job.roles.values(), key=lambda role: role.kind != "elastic"):
        due = [actor for actor in role.actors if actor.start_pending]
        if any(map(job.is_unplaced, due)):
            placement.move_homeless(job)
        ready = [actor for actor in due if actor.name not in waiting]
        if ready and role.restarting:
            _advance_together(job, role, may_start=len(ready) == len(due))
        elif ready:
            _advance_each(job, role, ready)


def _find_restarts(job: JobState) -> list[tuple[Role, list[Actor], list[Death]]]:
    """Return role, actors and failures of each gang or single actor that has failed and ended."""
    units: dict[str, tuple[Role, list[Actor]]] = {}
    for death in job.failures:
        actor = None if death.recovered else job.find(death.name)
        if actor is None or not actor.start_pending:
            continue
        role = job.roles[actor.role]
        if role.restarting:
            units[role.name] = role, role.actors
        else:
            units[actor.name] = role, [actor]
    return [
        (role, actors, _failures_of(job, actors))
        for role, actors in units.values()
        if not any(actor.desired for actor in actors)
    ]


def _drop_unfit_hosts(job: JobState) -> None:
    """Drop the hosts that have come late and cannot run their workers. That uses up no restart."""
    for role, actors, failures in _find_restarts(job):
        for death in failures:
            actor = role.actors[death.rank]
            if actor.displaced or not bad_hosts.shows_unfit_host(job, actor, death):
                continue
            # A missing file may yet appear, so a restart is better than the certain end of the job.
            if _may_restart(role, actors, failures) and not _can_do_without(job, actor.node):
                continue
            lose(job, actor.node, f"unfit for {role.name}: {death.summary}", "dropped")


def _can_do_without(job: JobState, node: int) -> bool:
    """Tell whether all workers of a node could move, be done without, or wait for a new host."""
    trial = deepcopy(job)
    lose(trial, node, "")
    placement.move_homeless(trial)
    for role in trial.roles.values():
        is_stuck = any(actor.start_pending and trial.is_unplaced(actor) for actor in role.actors)
        may_wait = not role.reservation and (role.join_timeout_s or job.settings.join_timeout_s)
        if is_stuck and not may_wait and placement.resized(trial, role) is None:
            return False
    return trial.stage == "running"


def _leave_failing_hosts(job: JobState) -> set[str]:
    """Move ranks that keep failing on their host to an idle one, with what is collocated with them.

    Return the names of the actors that must not start yet, since their partners still have to end.
    """
    waiting: set[str] = set()
    for role, actors, failures in _find_restarts(job):
        if any(actor.displaced for actor in actors) or not _may_restart(role, actors, failures):
            continue
        first = sort_causes_first(failures)[0]
        culprit = role.actors[first.rank]
        count = bad_hosts.count_failures_on_failing_host(job, culprit, first)
        bundle = placement.find_bundle(job, culprit) if count and culprit.host == first.host else []
        running = [actor for actor in bundle if actor.desired]
        if not bundle or any(a.returned or job.roles[a.role].policy == "never" for a in running):
            continue
        stand_in = placement.find_stand_in(job, bundle)
        if stand_in is None:
            continue
        why = f"{culprit.name} has failed {count} times on {culprit.host}"
        if running:
            _stop_partners(job, running, why)
            waiting |= {actor.name for actor in bundle}
        else:
            names = join_names([actor.name for actor in bundle], 4)
            job.say(f"{why}: moving {names} to {job.nodes[stand_in].name}")
            placement.move_to_stand_in(job, bundle, stand_in)
    return waiting


def _may_restart(role: Role, actors: list[Actor], failures: list[Death]) -> bool:
    """Tell whether the role's policy allows a restart after these failures."""
    if actors[0].restarts >= role.max or any(death.error.get("final") for death in failures):
        return False
    return not role.only_killed or any(death.killed for death in failures)


def _stop_partners(job: JobState, partners: list[Actor], why: str) -> None:
    """Stop actors that are to move with one that has failed. That uses up no restart."""
    for actor in partners:
        role = job.roles[actor.role]
        if role.policy == "gang":
            renew(job, role, why)
        elif actor.desired == "run":
            job.set_due([actor], True)
            actor.displaced = True
            job.stop(role, why, actors=[actor])


def _advance_each(job: JobState, role: Role, due: list[Actor]) -> None:
    _wait_for_host(job, role, [actor for actor in due if job.is_unplaced(actor)])
    for actor in due:
        if actor.start_pending and not actor.desired and not job.is_unplaced(actor):
            _restart(job, role, [actor])


def _advance_together(job: JobState, role: Role, *, may_start: bool) -> None:
    places = placement.resized(job, role)
    _wait_for_host(job, role, [] if places else role.actors)
    if not role.actors[0].start_pending:
        return
    if any(actor.desired == "run" for actor in role.actors):
        _stop_gang(job, role)
    if places and may_start and not role.has_processes:
        _restart(job, role, role.actors, places)


def _stop_gang(job: JobState, role: Role) -> None:
    why = f"{_failures_of(job, role.actors)[0].name} failed"
    may_be_free = any(
        actor.displaced or bad_hosts.is_on_trial(job, role, actor.node) for actor in role.actors
    )
    if role.actors[0].restarts < role.max or may_be_free:
        job.stop(role, why, min(_RESTART_GRACE_S, job.settings.stop_timeout_s))
    elif len({actor.node for actor in role.actors}) > 1:
        job.stop(role, why)  # it may have failed of a host whose loss is not known yet
    else:
        _give_up(job, role, role.actors, "")


def _wait_for_host(job: JobState, role: Role, stuck: list[Actor]) -> None:
    partners = (
        r for r in job.roles.values() if r.collocation and r.collocation == role.collocation
    )
    # An elastic partner that is about to shrink leaves these free to move by themselves.
    shrinking = any(r.kind == "elastic" and r.restarting and r.deadline is None for r in partners)
    if not stuck or (role.kind == "simple" and shrinking):
        role.deadline = None
        return
    names = join_names([actor.name for actor in stuck if job.is_unplaced(actor)], 4)
    if role.reservation:
        # A host that joins has none of the group's bundles, so there is nothing to wait for.
        return _give_up(job, role, stuck, f"the host of {names} is lost")
    limit = role.join_timeout_s or job.settings.join_timeout_s
    if role.deadline is None:
        role.deadline = job.now + limit
        if limit:
            job.say(f"no host has room for {names}: waiting up to {limit:g} s for one to join")
    if job.now >= role.deadline:
        advice = (
            f"none has joined within {limit:g} s"
            if limit
            else "see --spares, --nnodes MIN:MAX, --join-timeout"
        )
        _give_up(job, role, stuck, f"no other host has room for {names}; {advice}")


def _restart(
    job: JobState, role: Role, actors: list[Actor], places: placement.Places | None = None
) -> None:
    """Start one actor again, or all of a role at these `places`, if the policy allows it."""
    failures, counter = _failures_of(job, actors), actors[0]
    first = None if any(actor.displaced for actor in actors) else find_first_failure(failures)
    if first is not None:
        if any(death.error.get("final") for death in failures):
            return _give_up(job, role, actors, "")
        if counter.restarts >= role.max:
            # The job's count includes other roles' restarts, and those that use up none.
            spent = f"{first.name} has used up its restarts (max = {role.max})"
            return _give_up(job, role, actors, spent if 0 < role.max < job.restarts else "")
        if reason := _hopeless(role, counter, first, failures):
            return _give_up(job, role, actors, reason)
        counter.restarts += 1
        role.first_failures.append([first.name, first.host, first.way])
        del role.first_failures[:-_FAILURES_KEPT]
    _forgive(job, failures)
    if places and places != [(actor.node, actor.devices) for actor in actors]:
        job.lay_out(role, places, "its role has fewer hosts now")
    role.restarting = False
    role.renewing = False
    role.port = 0
    job.restarts += 1
    event = {"kind": "restarting", "role": role.name, "names": [actor.name for actor in actors]}
    event |= {"hosts": list(dict.fromkeys(actor.host for actor in actors))}
    used = {"attempt": counter.restarts, "max": role.max, "failure": first and asdict(first)}
    job.out.append(Emit(event | used))
    attempt = counter.incarnation + 1
    for actor in actors:
        job.run(actor, attempt if role.policy == "gang" else actor.incarnation + 1)


def _hopeless(role: Role, counter: Actor, failure: Death, failures: list[Death]) -> str:
    """Note the first `failure`, and say why a restart would not help; "" if it may."""
    if role.only_killed and not any(death.killed for death in failures):
        return f"{failure.name} is not restarted, since it was not killed; restart = {{ max = 3 }} in its role restarts after errors, too"
    error = failure.error
    signature = [error.get("type"), error.get("message"), error.get("traceback"), failure.step]
    counter.errors = [*counter.errors, signature][-_SAME_FAILURES:]
    if failure.step is None or not error or counter.errors != [signature] * _SAME_FAILURES:
        return ""
    return (
        f"{failure.name} failed with the same error at step {failure.step} in {_SAME_FAILURES} "
        "attempts running: not restarted again"
    )


def _give_up(job: JobState, role: Role, actors: list[Actor], reason: str) -> None:
    """The job fails. An added role fails alone if it is no driver, or cannot be loaded."""
    first = find_first_failure(_failures_of(job, actors))
    if not role.added or (role.driver and not (first and first.error.get("final"))):
        return stop_job(job, reason, None if first else HOST_LOST)
    role.driver = False
    if first is not None:
        role.actors[first.rank].cause = first.summary
        reason = f"{first.name} failed ({first.summary})"
    job.say(f"{reason}; the job goes on without {join_names([actor.name for actor in actors], 4)}")
    dismiss(job, role, actors, reason)


def _maybe_finish(job: JobState) -> None:
    for role in job.roles.values():
        if role.restarting and role.has_processes and role.actors[0].restarts >= role.max:
            return  # its failure may yet end the job
    drivers = [role for role in job.roles.values() if role.driver]
    working = [
        role
        for role in drivers
        if any(a.start_pending or not (a.gone or a.returned) for a in role.actors)
    ]
    if not working and (drivers or job.had_drivers):
        stop_job(job, "", 0, "finishing")
    elif working and all(role.serves for role in working) and not job.warned:
        names = ", ".join(role.name for role in working)
        if len(working) < len(drivers):
            advice = "driver = false (.not_driver()) lets it end"
        else:
            advice = "all its drivers only serve calls, so it runs until it is stopped"
        job.say(f"the job waits for {names}, which never returns; {advice}")
        job.warned = True


def _failures_of(job: JobState, actors: list[Actor]) -> list[Death]:
    names = {actor.name for actor in actors}
    return [failure for failure in job.failures if failure.name in names and not failure.recovered]


def _forgive(job: JobState, failures: list[Death]) -> None:
    """These do not end the job. The latest are kept, since later failures may follow from them."""
    names = {failure.name for failure in failures}
    past = [f for f in job.failures if f.recovered] + [replace(f, recovered=True) for f in failures]
    current = [f for f in job.failures if not f.recovered and f.name not in names]
    job.failures = past[-_FAILURES_KEPT:] + current


def _only_obeyed(role: Role, report: Message) -> bool:
    """Tell whether a worker that was to stop has ended because of that."""
    if report.get("lost"):
        return False  # The loss of its host may have caused the stop.
    # Where no failure has begun the stop, one worker's obedience may be another one's error.
    return role.renewing or bool(report.get("stopped"))
