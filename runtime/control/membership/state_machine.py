"""The pure machine "actors": who belongs to the job, where each one runs, and what each agent is to do.

Its state is the `JobState`. Here stand the entries that change it; `answers.py` has the questions. The machine sends
nothing: each agent asks for its wanted state, makes it so, and reports the ends of its processes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any

from runtime.control.failures import TIMED_OUT
from runtime.control.membership import admission, last_saves, queries, reservations, restart
from runtime.control.membership.state import Actor, JobNode, JobSettings, JobState, Role
from runtime.control.messages import asked, flag, mapping, operation, text, whole
from runtime.control.state_machine import CallId, Effect, Emit, Later, Message, Reply
from runtime.errors import MisuseError, join_names, suggest_name
from runtime.job import format_actor_name


class Membership:
    """`visitors`: the role of programs that attach. Each entry is a method here, which gives the answer."""

    questions = tuple(queries.QUESTIONS)

    def __init__(self, visitors: str = "") -> None:
        self._job, self._visitors = JobState(), visitors
        entries = (
            self._begin, self._moved, self._agent, self._leaving, self._gone, self._port, self._exited, self._attach,
            self._join, self._leave, self._returned, self._serves,
            self._add, self._remove, self._restart, self._hold, self._stop, self._kill,
            self._reserve, self._assign, self._vacate, self._release,
        )  # fmt: skip
        self._entries: dict[str, Callable[[Message, CallId], Any]] = {
            entry.__name__[1:]: entry for entry in entries
        }

    # -- the machine --------------------------------------------------------------------------

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        self._job.now = now
        if call is None and message.get("kind") == "save":
            self._note_save(message)
            return []
        call = asked(message, call)
        if question := queries.QUESTIONS.get(message.get("op", "")):
            answer = question(self._job, message)
            return [answer if isinstance(answer, Later) else Reply(call, answer)]
        reserved = len(self._job.reservations)
        answer = operation("membership", self._entries, message)(message, call)
        if message["op"] not in ("add", "reserve"):  # which may answer later
            # First: a process that is fenced gets no answer.
            self._job.out.insert(0, Reply(call, answer))
        has_more_room = len(self._job.reservations) < reserved
        if has_more_room or self._may_decide(message, call):
            return self._advance()
        return self._job.effects()

    def tick(self, now: float) -> list[Effect]:
        job = self._job
        job.now = now
        if job.stage != "new" and job.deadline is not None and job.deadline <= now:
            job.deadline = None
            if job.settings.embedded:
                admission.lose_absent(job)
            elif job.settings.timeout_s is not None:
                restart.stop_job(
                    job, f"the job did not end within {job.settings.timeout_s:g} s", TIMED_OUT
                )
        return self._advance()

    def get_deadline(self) -> float | None:
        job = self._job
        due = [job.deadline, *(role.deadline for role in job.roles.values())]
        if job.draining is not None:
            due.append(job.draining.deadline)
        return min((at for at in due if at is not None), default=None)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        self._job.requests = [r for r in self._job.requests if r.call != call]
        return []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        job = self._job
        job.now = now
        if peer in job.ended or (node := job.node_of(peer)) is None:
            return []
        restart.lose(job, node, cause)
        return self._advance()

    def explain_wait(self, call: CallId) -> str | None:
        return next((r.why for r in self._job.requests if r.call == call), None)

    def dump(self) -> dict[str, Any]:
        return asdict(self._job)

    def load(self, state: dict[str, Any]) -> None:
        self._job = JobState.of(state)

    def _advance(self) -> list[Effect]:
        job = self._job
        if job.stage == "new" and job.nodes:
            admission.gather(job)
        restart.advance(job)
        admission.retry_requests(job)
        return job.effects()

    def _may_decide(self, message: Message, call: CallId) -> bool:
        """False for the entries that each of many ranks makes, but for the last: looking at the whole job after each
        would take quadratic time."""
        op, job = message["op"], self._job
        if op not in ("exited", "leave", "returned", "serves"):
            return op not in ("join", "port")
        if (actor := job.find_by_peer(message.get("peer", call.client))) is None:
            return False
        role = job.roles[actor.role]
        if op == "serves":
            return actor.rank == 0
        if op == "exited" and actor.start_pending and not role.restarting:
            return True  # It starts again by itself, or others wait to move with it.
        if op == "exited" and actor.code:
            # A failure of its own, unless the others are stopping, too.
            stopping = (other for other in role.actors if other.desired in ("stop", "kill"))
            return all(other.returned for other in stopping)
        return not any(other.desired and not other.returned for other in role.actors)

    def _note_save(self, event: Message) -> None:
        """Take the event "save" of the machine "commits"."""
        if "error" in event:
            error = f"step {event['step']}: {event['error']}"
            last_saves.note_failure(self._job, event["role"], error)
        else:
            last_saves.note_commit(self._job, event["role"], event["step"], event["path"])

    # -- entries of agents --------------------------------------------------------------------

    def _begin(self, message: Message, call: CallId) -> None:
        """{settings, nodes, roles, held}, and the fields of `agent` for the first node. An embedded job has node and
        attempt of each role's ranks in `placed`."""
        job, settings = self._job, JobSettings(**mapping(message, "settings"))
        if job.nodes:
            raise MisuseError("the job has begun already")
        job.settings, job.stage_since, job.held = settings, job.now, flag(message, "held", False)
        job.nodes = [JobNode(**node) for node in message["nodes"]]
        job.roles = {shape["name"]: Role(**shape) for shape in message["roles"]}
        job.had_drivers = any(role.driver for role in job.roles.values())
        visitors = job.roles[self._visitors] = Role(self._visitors)
        if job.held:
            job.lay_out(visitors, [(0, [])])
        self._agent({**message, "node": 0}, call)
        if settings.embedded:
            job.enter("running")
            job.deadline = job.now + admission.AGENT_TIMEOUT_S
            for name, ranks in message["placed"].items():
                job.lay_out(job.roles[name], [(node, []) for node, _ in ranks])
                for actor, (_, attempt) in zip(job.roles[name].actors, ranks, strict=True):
                    job.run(actor, attempt)

    def _agent(self, message: Message, call: CallId) -> int:
        """{address, ip}, and the number of an expected `node` or the fields of one that `joins`. Gives the number."""
        job, address, ip = self._job, text(message, "address"), text(message, "ip", "")
        if joins := message.get("joins"):
            admission.add_node(job, JobNode(**joins))
        number = len(job.nodes) - 1 if joins else whole(message, "node")
        node = job.nodes[number]
        if node.state != "expected":
            raise MisuseError(f"host {node.name} was declared lost ({node.cause})")
        node.state, node.agent, node.address, node.ip = "up", call.client, address, ip
        job.out.append(
            Emit(
                {
                    "kind": "agent",
                    "peer": call.client,
                    "node": number,
                    "address": address,
                    "host": node.name,
                }
            )
        )
        if joins and job.stage == "running":
            admission.grow(job)
        return number

    def _moved(self, message: Message, call: CallId) -> None:
        """The caller is the master now. What the last one may not have told its launcher any more is told again."""
        job = self._job
        job.say(f"the master is on {job.nodes[job.node_of(call.client) or 0].name} now")
        job.hosts_changed()
        if job.stage == "running":
            job.out.append(Emit({"kind": "begun"}))

    def _leaving(self, message: Message, call: CallId) -> None:
        """{node}: it stops its workers, and is `gone` then. Their gangs stop with them, so that all can save."""
        job, node = self._job, whole(message, "node")
        for role in job.roles.values() if job.stage == "running" else ():
            if role.policy == "gang" and any(
                a.node == node and a.desired == "run" for a in role.actors
            ):
                restart.renew(
                    job, role, f"host {job.nodes[node].name} leaves", message.get("grace_s")
                )

    def _gone(self, message: Message, call: CallId) -> None:
        """{node, cause}: it is lost. After the job's end: {node, failures}, with their last lines and logs."""
        job = self._job
        restart.lose(job, whole(message, "node"), text(message, "cause", ""))
        told = {(f["name"], f["incarnation"]): f for f in message.get("failures", ())}
        for number, failure in enumerate(job.failures):
            if more := told.get((failure.name, failure.incarnation)):
                job.failures[number] = replace(
                    failure, last_lines=more["last_lines"], log_dir=more["log_dir"]
                )

    def _port(self, message: Message, call: CallId) -> None:
        """{peer, port}: where rank 0 of an elastic role will listen. That is all of its rendezvous."""
        if (actor := self._job.find_by_peer(text(message, "peer"))) and actor.desired == "run":
            role = self._job.roles[actor.role]
            role.port = whole(message, "port")
            for node in dict.fromkeys(other.node for other in role.actors):
                self._job.wake(node)

    def _exited(self, message: Message, call: CallId) -> None:
        """{peer}, and the report of `restart.ended`."""
        if (actor := self._job.find_by_peer(text(message, "peer"))) and (
            actor.desired or actor.live
        ):
            restart.ended(self._job, actor, message)

    def _attach(self, message: Message, call: CallId) -> dict[str, Any]:
        """{host, owner}: a program becomes an actor. The one that drives the job has rank 0."""
        job, host, owner = self._job, text(message, "host"), flag(message, "owner")
        role = job.roles[self._visitors]
        free = (a for a in role.actors if owner or (a.gone and (a.rank or not job.held)))
        if (actor := next(free, None)) is None:
            rank = len(role.actors)
            role.actors.append(actor := Actor(format_actor_name(role.name, rank), role.name, rank))
        job.fence(actor, "it has attached again")
        actor.node, actor.host, role.version = job.node_of(call.client) or 0, host, job.announce()
        job.incarnate(actor, actor.incarnation + 1)
        who = {"name": actor.name, "peer": actor.peer, "incarnation": actor.incarnation}
        return who | {"layout": queries.layout(job, {})}

    # -- entries of workers -------------------------------------------------------------------

    def _join(self, message: Message, call: CallId) -> None:
        """{address, metadata}: the caller can be called."""
        actor = self._caller(call)
        actor.address, actor.metadata = text(message, "address"), mapping(message, "metadata", {})
        self._job.touch(actor)

    def _leave(self, message: Message, call: CallId) -> None:
        """{final}: the caller is about to end or, if `final`, goes on without the job."""
        actor = self._caller(call)
        if flag(message, "final", False) or not actor.desired:
            restart.ended(self._job, actor, {"cause": "left"})
        self._job.fence(actor, "left")

    def _returned(self, message: Message, call: CallId) -> None:
        self._caller(call).returned = True

    def _serves(self, message: Message, call: CallId) -> None:
        """The caller's role never returns. The job does not wait for such a role if it was added."""
        role = self._job.roles[self._caller(call).role]
        if not role.serves:
            for node in dict.fromkeys(actor.node for actor in role.actors):
                self._job.wake(node)
        role.serves = True
        role.driver = role.driver and not role.added

    def _caller(self, call: CallId) -> Actor:
        actor = self._job.find_by_peer(call.client)
        if actor is None or not actor.live:
            raise MisuseError(f"{call.client} is no running process of the job")
        return actor

    # -- entries of users ---------------------------------------------------------------------

    def _add(self, message: Message, call: CallId) -> None:
        """{roles, program, node_num, wait, exist_ok}."""
        admission.add_roles(self._job, message, call)

    def _remove(self, message: Message, call: CallId) -> bool:
        """{role}: stop its workers, then forget it. Gives whether the caller is one of them."""
        (role,) = self._roles(text(message, "role"))
        if self._job.stage == "running" or self._job.draining is not None:
            restart.remove(self._job, role, "its role is removed", message.get("grace_s"))
        return any(actor.peer == call.client for actor in role.actors)

    def _reserve(self, message: Message, call: CallId) -> None:
        reservations.reserve(self._job, message, call)

    def _assign(self, message: Message, call: CallId) -> list[list[Any]]:
        return reservations.assign(self._job, reservations.Assign.from_message(message))

    def _vacate(self, message: Message, call: CallId) -> None:
        reservations.vacate(self._job, reservations.Vacate.from_message(message))

    def _release(self, message: Message, call: CallId) -> None:
        reservations.release(self._job, reservations.Release.from_message(message))

    def _restart(self, message: Message, call: CallId) -> None:
        """{role}, None for all; with `only_gone`, its actors that have ended."""
        if self._job.stage != "running":
            raise MisuseError(f"the job is {self._job.stage}: nothing is restarted")
        for role in self._roles(message.get("role")):
            if message.get("only_gone"):
                self._job.set_due([actor for actor in role.actors if actor.gone], True)
            else:
                restart.renew(self._job, role, "to be restarted", message.get("grace_s"))

    def _hold(self, message: Message, call: CallId) -> None:
        self._job.held = flag(message, "held")

    def _stop(self, message: Message, call: CallId) -> None:
        """{reason, code, grace_s}. `by_scheduler`: every process may have got the same signal."""
        job = self._job
        is_first = job.stage == "running"
        reason = text(message, "reason")
        restart.stop_job(job, reason, whole(message, "code"), grace_s=message.get("grace_s"))
        if job.draining is None:
            return
        if not message.get("by_scheduler"):
            job.draining.awaits_program = False
        elif is_first:
            job.draining.awaits_program = True

    def _kill(self, message: Message, call: CallId) -> None:
        self._stop(message, call)
        for actor in self._job.actors():
            if actor.desired:
                actor.desired = "kill"
                self._job.wake(actor.node)

    def _roles(self, name: str | None) -> list[Role]:
        ours = {role.name: role for role in self._job.roles.values() if role.policy != "none"}
        if name is not None and name not in ours:
            raise MisuseError(
                f"the job has no role {name!r}{suggest_name(name, ours)}; it has started {join_names(list(ours))}"
            )
        return list(ours.values()) if name is None else [ours[name]]
