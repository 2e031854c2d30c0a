"""Lets hosts and roles into the job: the gathering before the start, hosts that join, roles that are added. Pure."""

from __future__ import annotations

from itertools import count

from runtime.control.failures import HOST_LOST, USAGE
from runtime.control.membership import placement, reservations, restart
from runtime.control.membership.state import JobNode, JobState, Role, WaitingRequest
from runtime.control.state_machine import CallId, Emit, Fail, Message, Reply
from runtime.errors import Closed, ConfigError, MisuseError, ResourceInsufficientError, RuntimeFault

AGENT_TIMEOUT_S = 60.0
"""An agent that the launcher has started is lost if it has not reported within this time."""


def gather(job: JobState) -> None:
    """Start the job when its hosts are there, or end it when they do not come."""
    lose_absent(job)
    settings = job.settings
    expected = any(node.state == "expected" for node in job.nodes)
    hosts = [node.name for node in job.nodes if node.state != "lost" and not node.spare]
    lost = [f"host {n.name} was lost: {n.cause}" for n in job.nodes if n.state == "lost"]
    if len(hosts) < settings.fewest:
        job.deadline, job.enough_at = job.stage_since + settings.join_timeout_s, None
        if job.now >= job.deadline:
            few = f"{len(hosts)} of {settings.fewest} hosts have come within {settings.join_timeout_s:g} s: {', '.join(hosts)}"
            restart.stop_job(
                job, "; ".join([few, *lost] if settings.join_timeout_s else lost), HOST_LOST
            )
        return
    job.enough_at = job.now if job.enough_at is None else job.enough_at
    job.deadline = (
        job.stage_since + AGENT_TIMEOUT_S if expected else job.enough_at + settings.last_call_s
    )
    if expected or (len(hosts) < settings.most and job.now < job.deadline):
        return
    try:
        _start(
            job, [role for role in job.roles.values() if role.policy != "none"], settings.node_num
        )
    except ConfigError as error:
        return restart.stop_job(job, "; ".join([*lost, str(error)]), HOST_LOST if lost else USAGE)
    job.enter("running")
    job.deadline = None if settings.timeout_s is None else job.now + settings.timeout_s
    job.out.append(Emit({"kind": "begun"}))


def lose_absent(job: JobState) -> None:
    """Give up the agents that have not reported in time."""
    for number, node in enumerate(job.nodes):
        if node.state == "expected" and job.now >= job.stage_since + AGENT_TIMEOUT_S:
            restart.lose(
                job,
                number,
                f"nothing of it reached {job.nodes[0].name} within {AGENT_TIMEOUT_S:g} s",
            )


def add_node(job: JobState, node: JobNode) -> None:
    """A host joins. Its name gets a number if a living host has it: a pod may be back before it is missed."""
    if job.stage not in ("new", "running"):
        raise MisuseError(f"the job is {job.stage}")
    for number, other in enumerate(job.nodes[1:], 1):
        if node.order is not None and node.order == other.order:
            restart.lose(job, number, f"{node.name} has come with its --node-rank {node.order}")
    living = {other.name for other in job.nodes if other.state != "lost"}
    names = (f"{node.name}+{number}" if number else node.name for number in count())
    node.name = next(name for name in names if name not in living)
    job.nodes.append(node)
    job.hosts_changed()
    job.say(f"host {node.name} has joined; the job has {len(living) + 1} hosts")


def grow(job: JobState) -> None:
    """Restart the elastic roles that can use a host that has joined, after those that wait for one have got it."""
    placement.move_homeless(job)
    retry_requests(job)
    for role in job.roles.values():
        working = all(a.desired == "run" and a.live and not a.returned for a in role.actors)
        if working and len(placement.resized(job, role) or ()) > len(role.actors):
            restart.renew(job, role, "a host has joined")


def add_roles(job: JobState, message: Message, call: CallId) -> None:
    """Start the roles of `message` and answer, or keep the request if it is to wait. Raises what refuses it."""
    roles = [Role(**shape, added=job.additions + 1) for shape in message["roles"]]
    if job.settings.embedded:
        raise MisuseError(
            "roles cannot be added to a job of torchrun, srun or mpirun; start it with peer-runtime launch"
        )
    if job.stage != "running":
        raise Closed(f"the job is {job.stage}: no role is added")
    if taken := [job.roles[role.name] for role in roles if role.name in job.roles]:
        _refuse_taken(taken, bool(message.get("exist_ok")) and len(taken) == len(roles))
        return job.out.append(Reply(call, {}))
    try:
        _start(job, roles, message.get("node_num"))
    except ConfigError as error:
        why = "; ".join(filter(None, (str(error), placement.holders(job))))
        if not message.get("wait"):
            raise ResourceInsufficientError(f"{why}; wait=True waits for room") from None
        return job.requests.append(WaitingRequest(call, dict(message), why))
    job.additions += 1
    job.programs[job.additions] = message["program"]
    job.out.append(Reply(call, {}))


def _refuse_taken(taken: list[Role], exist_ok: bool) -> None:
    for role in taken:
        if role.policy == "none":
            raise MisuseError(
                f"{role.name!r} is the role of programs that drive the job; choose another name"
            )
        if role.removing:
            raise MisuseError(
                f"the role {role.name!r} is being removed; wait until remove_role returns"
            )
        if all(actor.state == "failed" for actor in role.actors):
            raise MisuseError(f"the role {role.name!r} has failed; remove it first")
        if not exist_ok:
            raise MisuseError(
                f"the job has a role {role.name!r} already; exist_ok=True accepts that, if all roles of the call exist"
            )


def retry_requests(job: JobState) -> None:
    """Try the waiting requests again, oldest first. One that does not fit holds no other up."""
    requests, job.requests = job.requests, []
    for call, message, _ in requests:
        grant = reservations.reserve if message["op"] == reservations.Reserve.op else add_roles
        try:
            grant(job, message, call)
        except RuntimeFault as error:
            job.out.append(Fail(call, error))


def _start(job: JobState, roles: list[Role], node_num: int | None) -> None:
    places = placement.place_new(job, roles, node_num)
    for role in roles:
        job.roles[role.name] = role
        job.lay_out(role, places[role.name])
        for actor in role.actors:
            job.run(actor, 0)
