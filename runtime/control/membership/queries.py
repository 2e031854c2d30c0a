"""The questions that the machine "membership" answers. Each takes the roster and the message, and changes nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from itertools import takewhile
from typing import Any

from runtime.control.failures import find_root_cause, sort_causes_first
from runtime.control.membership import last_saves
from runtime.control.membership.state import Actor, JobState
from runtime.control.messages import text, whole
from runtime.control.state_machine import Later, Message
from runtime.errors import MisuseError, PeerLostError, join_names

_PUBLIC = (
    "name",
    "role",
    "rank",
    "host",
    "state",
    "incarnation",
    "address",
    "metadata",
    "cause",
    "code",
)


def wanted(job: JobState, message: Message) -> Any:
    """The wanted state of a `node`, when it is newer than `since`. Each one is whole, so only the newest counts."""
    number = whole(message, "node")
    version = job.nodes[number].version
    if version <= whole(message, "since"):
        return Later(f"node {number}", "waiting for something to do")
    roles, mine = {}, []
    for role in job.roles.values():
        here = [actor for actor in role.actors if actor.node == number]
        mine += here
        if workers := [
            _fields(a, "name", "peer", "incarnation", "local_rank", "want")
            for a in here
            if a.desired
        ]:
            roles[role.name] = {
                "workers": workers,
                "devices": [a.devices for a in sorted(here, key=lambda a: a.local_rank)],
                "added": role.added,
                "drives": role.drives,
                "master": [job.nodes[role.actors[0].node].ip, role.port]
                if role.kind == "elastic"
                else None,
                **role.stop,
            }
    runs = any(actor.desired == "run" for actor in mine)
    end = _end(job) if job.stage == "ended" else None
    return {
        "version": version,
        "roles": roles,
        "layout": layout(job, {}) if runs else None,
        "code": job.code,
        "draining": job.draining is not None,
        "end": end,
    }


def layout(job: JobState, message: Message) -> dict[str, Any]:
    """By role, the host of each rank; None for a role that has not changed `since` that version.

    `lost` are the processes that were declared lost since then."""
    since = whole(message, "since", -1)
    roles = {
        name: [actor.host for actor in role.actors] if role.version > since else None
        for name, role in job.roles.items()
        if role.actors
    }
    lost = [peer for peer, version in job.lost.items() if version > since]
    return {"version": job.version, "roles": roles, "lost": lost}


def news(job: JobState, message: Message) -> Any:
    """The `layout`, and the processes that have `ended`; with `wait`, when there is something new.

    Starts are no news: every process listens, so telling them would make a job's start quadratic."""
    since = whole(message, "since")
    if message.get("wait") and since >= job.version:
        return Later("news", "waiting for news of the job")
    peers = takewhile(lambda peer: job.ended[peer][0] > since, reversed(job.ended))
    return layout(job, message) | {"ended": {peer: job.ended[peer][1] for peer in peers}}


def resolve(job: JobState, message: Message) -> Any:
    """Where an actor listens, once it runs. A role's name means its rank 0."""
    name = text(message, "name")
    if (actor := job.find(name) or job.find(f"{name}-0")) is None:
        if cause := job.removed.get(name):
            role, _, rank = name.rpartition("-")
            raise PeerLostError(f"{name} is gone: {cause}", "", role, int(rank), "", cause)
        raise MisuseError(
            f"the job has no actor {name!r}; it has {join_names([a.name for a in job.actors()])}"
        )
    reason = f": {actor.cause}" if actor.cause else ""
    if actor.gone:
        words = f"{actor.name} on {actor.host} is gone{reason}"
        raise PeerLostError(words, **_fields(actor, "peer", "role", "rank", "host", "cause"))
    if actor.state != "running":
        return Later(
            f"actor {actor.name}", f"waiting for {actor.name} to run; it is {actor.state}{reason}"
        )
    return _fields(actor, "peer", "address", "role", "rank", "host", "incarnation")


def fate(job: JobState, message: Message) -> Any:
    """Why a process has ended, once it has; None for one that is not known."""
    peer = text(message, "peer")
    if (actor := job.find_by_peer(peer)) and actor.live:
        return Later(f"actor {actor.name}", f"waiting for the verdict on {peer}")
    return job.ended.get(peer, [0, None])[1]


def members(job: JobState, message: Message) -> Any:
    return [_fields(actor, *_PUBLIC) for actor in job.actors()]


def status(job: JobState, message: Message) -> Any:
    workers = [a for a in job.actors() if job.roles[a.role].policy != "none"]
    return {
        **{key: getattr(job, key) for key in ("stage", "code", "restarts")},
        "reason": job.reason or _waiting(job),
        "since_s": job.now - job.stage_since,
        "members": [
            _fields(actor, *_PUBLIC, "due", "peer", "node", "devices") for actor in workers
        ],
        "nodes": [asdict(node) for node in job.nodes],
        "reservations": [asdict(reservation) for reservation in job.reservations.values()],
    }


def program(job: JobState, message: Message) -> Any:
    return job.programs.get(whole(message, "added"))


def removed(job: JobState, message: Message) -> Any:
    """Waits while the `role` is being removed."""
    role = job.roles.get(text(message, "role"))
    if role and role.removing and role.has_processes:
        busy = next(actor.name for actor in role.actors if actor.desired)
        return Later(f"actor {busy}", f"waiting for {busy} to stop")
    return None


def finished(job: JobState, message: Message) -> Any:
    """Wait until all drivers have returned or, in a stop, their time is up."""
    if job.stage == "running" or job.draining is not None:
        return Later("stage", "waiting for the other drivers")
    return None


def end(job: JobState, message: Message) -> Any:
    """Say how the job has ended, once it has. `alone` waits for all other agents' last word."""
    others = message.get("alone") and sum(node.state == "up" for node in job.nodes) > 1
    if job.stage != "ended" or others:
        return Later("stage", "waiting for the job's end")
    # Not in the wanted state: that is sent while checkpoints may still be being written.
    is_stopped = job.code not in (None, 0)
    return _end(job) | {"checkpoints": last_saves.describe(job) if is_stopped else []}


QUESTIONS: dict[str, Callable[[JobState, Message], Any]] = {
    question.__name__: question
    for question in (wanted, news, resolve, fate, members, status, program, removed, finished, end)
}


def _waiting(job: JobState) -> str:
    """In words, the hosts that the job waits for."""
    if job.stage == "new":
        there = sum(node.state == "up" and not node.spare for node in job.nodes)
        return f"waiting for hosts: {there} of {job.settings.most} are there"
    waits = ((role.name, role.deadline) for role in job.roles.values() if role.deadline is not None)
    return "; ".join(
        f"{name} waits {until - job.now:.0f} s more for a host to join" for name, until in waits
    )


def _end(job: JobState) -> dict[str, Any]:
    current = [f for f in job.failures if not f.recovered and job.code is None]
    first = find_root_cause(current, job.failures)
    others = [f for f in sort_causes_first(current) if f is not first]
    return {
        "code": first.exit_code if first else job.code,
        "reason": job.reason,
        "first": first and asdict(first),
        "others": [asdict(failure) for failure in others],
        "restarts": job.restarts,
        "lost_hosts": [n for n, node in enumerate(job.nodes) if node.cause],
    }


def _fields(actor: Actor, *names: str) -> dict[str, Any]:
    return {
        name: getattr(actor, {"want": "desired", "due": "start_pending"}.get(name, name))
        for name in names
    }
