"""Simulate a job whose hosts come, die and are cut off.

Its agents follow their desired state. Its workers use the control plane, add and remove roles, and
end in all sorts of ways. `umpire.Umpire` compares the master's decisions with this truth.
"""

from __future__ import annotations

from random import Random
from typing import Any

from msgspec.structs import replace

from runtime.base.messages import decode, encode
from runtime.control.barrier import ArriveAtBarrier
from runtime.control.directory import LookUpName, RegisterName
from runtime.control.kv import DeleteKey, GetKey, PutKey, WatchKey
from runtime.control.membership.messages import (
    AddRoles,
    BeginJob,
    GetDesiredState,
    GetExitCause,
    GetUpdate,
    JoinJob,
    KillJob,
    LeaveJob,
    OfferPort,
    PackedEnd,
    RegisterAgent,
    RemoveRole,
    ReportExit,
    ReportHostGone,
    ResolveActor,
    RestartRoles,
    StopJob,
    WaitForRemoval,
)
from runtime.control.membership.records import ClusterShape
from runtime.control.membership.reservation_messages import (
    AddReservation,
    ReleaseReservation,
    WaitForReservation,
)
from runtime.control.messages import Heartbeat
from runtime.control.state_machine import ControlRequest
from tests.sim.referee import HEARTBEAT_TIMEOUT, Violation, demand
from tests.sim.umpire import Umpire, may_be_missing
from tests.sim.world import Client, World

_EPOCH = 1000.0
"""Wall clock at the start; another clock than the log's."""
_NO_ENTRY = {"code": 2, "error": {"type": "MisuseError", "message": "no module", "final": True}}
_FAULTS_S = 5.0
_ADDRESS = "mem://x"


def _node(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "devices": ["0", "1"], **more}


class Job:
    host_range = (1, 3)
    spare_counts = (0, 0, 1, 2)

    def __init__(self, seed: int, skew_s: float = 0.0) -> None:
        """`skew_s` is how far the clocks of the hosts are off. It changes no other draw."""
        self.skew_s = skew_s
        self.clocks = Random(seed)
        self.policies = Random(f"policies {seed}")
        """It draws partners and answers to calls, and changes no other draw."""
        self.world = world = World(seed)
        self.random = random = world.random
        self.processes: dict[str, Process] = {}
        self.umpire = Umpire(world, self.processes)
        self.fragile = random.choice([0.0, 0.1, 0.5])
        hosts = random.randint(*self.host_range)
        spares = random.choice(self.spare_counts)
        nodes = [_node(f"h{n}", spare=n >= hosts) for n in range(hosts + spares)]
        settings = {
            "shutdown_timeout_s": random.uniform(0.5, 1.5),
            "join_timeout_s": random.choice([0, 0, 3.0]),
        }
        settings["timeout_s"] = random.uniform(1, 8) if world.chance(0.05) else None
        self.agents = [Agent(self, n) for n in range(len(nodes))]
        self.agents[0].begin(BeginJob(settings, nodes, self._roles(hosts), _ADDRESS))
        for agent in self.agents[1:]:
            agent.begin(RegisterAgent(_ADDRESS, node=agent.node))
        for _ in range(random.randint(1, 7)):
            world.later(random.random() * _FAULTS_S, self._interfere)

    def _roles(self, hosts: int) -> list[dict[str, Any]]:
        random = self.random
        nnodes = [random.randint(1, hosts), hosts + random.randint(0, 1)]
        elastic = {
            "kind": "elastic",
            "nnodes": nnodes,
            "nproc_per_node": 1,
            "total": nnodes[1],
            "per_group": 1,
        }
        elastic |= {
            "driver": True,
            "accelerator": 0.5,
            "policy": random.choice(["gang"] * 9 + ["never"]),
        }
        roles = [
            self.role("t") | elastic,
            self.role("w") | {"accelerator": random.choice([0, 0.25])},
        ]
        if random.random() < 0.3:
            roles[1] |= {"total": hosts, "per_group": 1, "collocation": "t+w"}
            roles[0] |= {"collocation": "t+w"}
        if self.policies.random() < 0.25:
            for role, partner in zip(roles, "wt", strict=True):
                role |= {"policy": "gang", "has_default_max": False}
                role |= {"together_with": [partner]}
        return roles

    def role(self, name: str) -> dict[str, Any]:
        random = self.random
        total, per_group = random.choice([(1, 1), (2, 1), (2, 2), (3, 1)])
        return {
            "name": name,
            "total": total,
            "per_group": per_group,
            "accelerator": random.choice([0, 0.5, 1, 1.5]),
            "policy": random.choice(["gang"] * 3 + ["one"] * 6 + ["never"]),
            "max": random.randint(0, 3),
            "driver": random.random() < 0.2,
            "has_default_max": self.policies.random() < 0.4,
        }

    def change_of_roles(self) -> AddRoles | RemoveRole:
        name = self.random.choice("xyw")
        if self.random.random() < 0.35:
            return RemoveRole(name)
        return AddRoles([self.role(name)], b"", wait=self.random.random() < 0.6)

    def _interfere(self) -> None:
        random = self.random
        first = self.agents[0]
        kind = self.random.random()
        victim = random.choice(self.agents[1:] or [None])
        if kind < 0.3 and victim:
            victim.die()
            if victim.node > 0 and (
                random.random() < 0.6 or not victim.client.first
            ):  # the launcher notices
                first.ask(ReportHostGone(victim.node, "ssh ended"))
        elif kind < 0.38 and victim:
            self.world.cuts[victim.client.peer] = self.world.now + random.uniform(0.2, 4.0)
        elif kind < 0.55:
            self.agents.append(new := Agent(self, len(self.agents)))
            new.node = -1
            host = _node(f"h{random.randint(1, 5)}", record={"x": 1})
            new.begin(RegisterAgent(_ADDRESS, joins=host))
        elif kind < 0.8:
            first.ask(self.change_of_roles())
        elif kind < 0.85:
            first.ask(RestartRoles(random.choice("tw")))
        elif kind < 0.88:
            first.ask(random.choice([StopJob, KillJob])("Ctrl-C", 130))
        else:
            self.world.replace_master()

    def run(self) -> None:
        world = self.world
        world.until(_FAULTS_S)
        world.quiet = True
        self._until(self._settled, "what runs is not what is wanted")
        self.umpire.seen["went on"] += world.job_state.stage == "running"
        self._until(self._finish, "the job does not end on every host")
        world.check_empty()

    def _until(self, done: Any, complaint: str) -> None:
        limit = self.world.now + 70
        while not done():
            demand(self.world.now < limit, complaint, self.world.job_state)
            self.world.until(self.world.now + 0.3)

    def _settled(self) -> bool:
        job_state = self.world.job_state
        runs = {peer for peer, process in self.processes.items() if process.client.alive}
        wanted = {actor.peer for actor in job_state.iter_actors() if actor.desired == "run"}
        needed = [
            actor
            for role in job_state.roles.values()
            for actor in role.actors
            if not may_be_missing(job_state, role, actor)
        ]
        return (
            job_state.stage in ("running", "ended")
            and runs == wanted
            and not any(actor.start_pending for actor in needed)
        )

    def _finish(self) -> bool:
        for role in self.world.job_state.roles.values():
            for actor in role.actors if role.driver else ():
                if actor.peer in self.processes:
                    self.processes[actor.peer].ends({})
        return not any(agent.client.alive for agent in self.agents)


class Agent:
    """A simulated agent, which follows its desired state as the real one does."""

    def __init__(self, job: Job, number: int) -> None:
        self.job = job
        self.world = job.world
        self.node = number
        self.client = Client(job.world, f"agent-{number}")
        self.done: dict[str, str] = {}
        self.answered = 0.0
        self.is_unfit = job.random.random() < 0.3
        """It cannot import the role "t". That shows only if it gets the role later."""
        self.is_failing = job.random.random() < 0.15
        """It kills the ranks of "t" soon after their start."""
        self._monotonic_ahead_s = job.clocks.uniform(-1, 1) * job.skew_s

    def report(self, peer: str, how: dict[str, Any], failed_at: float) -> None:
        """Report the end of a process by this host's clocks. The wall clock keeps jumping."""
        times = {
            "at": _EPOCH + failed_at + self.job.clocks.uniform(-1, 1) * self.job.skew_s,
            "host_time": failed_at + self._monotonic_ahead_s,
            "sent": self.world.now + self._monotonic_ahead_s,
        }
        self.ask(ReportExit(peer, pid=7, cause=str(how), **how, **times))

    def ask(self, request: ControlRequest[Any], done: Any = lambda _: None) -> None:
        self.client.ask(request, done)

    def begin(self, request: BeginJob | RegisterAgent) -> None:
        self.ask(replace(request, ip=self.client.peer), self._begun)

    def _begun(self, answer: Any) -> None:
        if answer[0] == "error":
            return self.die()
        self.node = answer[1] or 0
        self.answered = self.world.now
        self.ask(GetDesiredState(self.node, since=0), self._want)
        return self._beat()

    def _beat(self) -> None:
        if self.world.now - self.answered > HEARTBEAT_TIMEOUT:
            self.die()
        elif self.client.alive:
            self.client.ask(Heartbeat(), self._heard)
            self.world.later(1.0, self._beat)

    def _heard(self, answer: Any) -> None:
        self.answered = self.world.now
        if answer[0] == "error":
            self.die()

    def die(self) -> None:
        self.client.alive = False
        for peer in self.done.keys() & self.job.processes.keys():
            self.job.processes[peer].client.alive = False
        for process in self.job.processes.values():  # connections break before the host is missed
            if (
                process.name.startswith("t-")
                and any(p.startswith("t-") for p in self.done)
                and self.world.chance(0.3)
            ):
                process.raises("RuntimeError", "connection reset")

    def _want(self, answer: Any) -> None:
        kind, wanted = answer
        if kind == "error" or wanted["end"]:
            if kind == "value":
                end = decode(wanted["end"], PackedEnd).unpack()
                self.job.umpire.told_end(encode(end))
            self.die()
            return
        for role in wanted["roles"].values():
            for worker in role["workers"]:
                self._obey(worker, role)
        self.ask(GetDesiredState(self.node, since=wanted["version"]), self._want)

    def _had_first_attempt(self) -> bool:
        started = self.world.job_state.nodes[self.node].started
        return any(name.startswith("t-") and attempt == 0 for name, attempt in started.items())

    def _obey(self, worker: dict[str, Any], role: dict[str, Any]) -> None:
        peer = worker["peer"]
        want = worker["want"]
        if worker["name"].startswith("t-") and self._had_first_attempt():
            self.is_unfit = False
        if want == "run" and role["master"] and not role["master"][1]:
            want = "port"
        if self.done.get(peer) == want:
            return
        self.done[peer] = want
        if want == "port":
            if worker["name"].endswith("-0"):
                self.ask(OfferPort(peer, self.job.random.randint(1, 60_000)))
        elif want == "run":
            demand(peer not in self.job.processes, peer, "is started twice")
            self.job.umpire.told_master(peer, self.client.peer, role["master"])
            self.job.processes[peer] = Process(self, worker["name"], peer)
        elif peer in self.job.processes:
            self.job.processes[peer].stop(role["grace_s"] if want == "stop" else 0.0)
        else:
            self.ask(ReportExit(peer, signal=15, stopped=True))


class Process:
    """One incarnation of an actor, doing what users do."""

    def __init__(self, agent: Agent, name: str, peer: str) -> None:
        self.agent = agent
        self.world = agent.world
        self.name = name
        self.client = Client(self.world, peer)
        self.asked = self.failed = False
        """The stop has reached it; it has failed before that."""
        self._failed_at: float | None = None
        self.answers = agent.job.policies.random() < 0.5
        """It answers a call before it ends."""
        if name.startswith("t-") and agent.is_unfit:
            self.world.later(self.world.random.random() * 0.2, self._dies, _NO_ENTRY)
            return
        if name.startswith("t-") and agent.is_failing:
            self.world.later(self.world.random.random() * 0.5, self._dies, {"signal": 9})
        self.client.ask(JoinJob(_ADDRESS), self._act)
        if self.world.chance(agent.job.fragile):
            self.world.later(self.world.random.expovariate(0.8), self._lives)

    def _dies(self, how: dict[str, Any]) -> None:
        if not (self.asked or self.failed or self.world.quiet):
            self.failed = True
            self.ends(how)

    def _lives(self) -> None:
        if self.asked or self.failed or self.world.quiet:
            return
        how = self.world.random.choice([None, None, {"signal": 9}, {"signal": 15}, {"code": 3}, {}])
        if how is None:
            self.raises("ValueError", "bad")
            return
        if not how:
            self.client.ask(LeaveJob(), lambda _: None)
        self.failed = bool(how)
        self.ends(how)

    def raises(self, kind: str, text: str, *blames: str) -> None:
        """It writes its error down now, and exits a little later."""
        if self.client.alive and not (self.asked or self.failed):
            self.failed = True
            self._failed_at = self.world.now
            how = {"code": 1, "error": {"type": kind, "message": text, "blames": list(blames)}}
            self.world.later(self.world.random.random() * 0.2, self.ends, how)

    def stop(self, grace_s: float) -> None:
        self.asked = True
        random = self.world.random
        self.world.later(grace_s, self.ends, {"signal": 9})
        if not self.failed and random.random() < 0.8:
            self.world.later(
                random.random() * 0.3, self.ends, random.choice([{"signal": 15}, {"code": 143}, {}])
            )

    def ends(self, how: dict[str, Any]) -> None:
        if not self.client.alive:
            return
        self.client.alive = False
        stopped = self.asked and not self.failed
        failed_at = self._failed_at or self.world.now
        facts = {"stopped": stopped, "has_answered": self.answers}
        self.agent.report(self.client.peer, how | facts, failed_at)
        for other in self.agent.job.processes.values() if self.failed else ():
            if self.world.chance(0.05):
                other.raises("PeerLostError", f"{self.name} is gone", self.name)

    def _act(self, _: Any = None) -> None:
        if not self.client.alive or self.world.quiet:
            return
        random = self.world.random
        timeout = random.random() * 3 if random.random() < 0.3 else None
        number = self.client.ask(self._draw_request(), lambda _: None, timeout)
        if random.random() < 0.15:
            self.world.later(random.random(), self.client.give_up, number)
        if random.random() < 0.05:
            self._use_a_cluster()
        self.world.later(random.expovariate(0.7), self._act)

    def _use_a_cluster(self) -> None:
        """Reserve bundles, start a group on them, and perhaps release them, as a cluster does."""
        random = self.world.random
        key = f"{random.getrandbits(64):x}"
        name = random.choice("gh")
        counts = random.choice([[1], [2], [1, 1]])
        share = random.choice([0.25, 0.5, 1])

        patient = random.random() < 0.6

        def wait(answer: Any) -> None:
            if answer[0] == "value":
                self.client.ask(WaitForReservation(key, patient), add)

        def add(answer: Any) -> None:
            if answer[0] != "value":
                release()
                return
            role = {"name": name, "total": sum(counts), "policy": "one", "accelerator": share}
            role |= {"reservation": key, "bundles": list(range(sum(counts)))}
            self.client.ask(AddRoles([role], b""), lambda _: None)

        def release() -> None:
            if self.client.alive:
                self.client.ask(ReleaseReservation(key), lambda _: None)

        bundles = [{"accelerator": share}] * sum(counts)
        shape = ClusterShape(key, counts, use_gpus=True)
        self.client.ask(AddReservation(key, bundles, cluster=shape), wait)
        if random.random() < 0.5:
            self.world.later(random.random() * 2, release)

    def _draw_request(self) -> ControlRequest[Any]:
        """Return a random request of the kinds that users' programs make."""
        random = self.world.random
        kind = random.random()
        if kind < 0.45:
            scope = "*" if random.random() < 0.2 else None
            return ArriveAtBarrier(random.choice("xy"), scope)
        key = random.choice("kl")
        if kind < 0.55:
            put = PutKey(key, random.randint(0, 99))
            if random.random() < 0.5:
                put.if_version = random.choice([0, self.world.referee.version])
            if random.random() < 0.3:
                put.ttl_s = random.uniform(0.1, 3)
            return put
        if kind < 0.65:
            return random.choice([GetKey, DeleteKey])(key)
        if kind < 0.72:
            return WatchKey(key, since=random.choice([0, self.world.referee.version]))
        if kind < 0.8:
            return ResolveActor(random.choice(["t-0", "t-2", "w-1", "x-0"]))
        if kind < 0.85:
            exit_cause = GetExitCause(random.choice(list(self.agent.job.processes)))
            update = GetUpdate(since=self.world.job_state.version, wait=True)
            return random.choice([exit_cause, update, WaitForRemoval("w")])
        if kind < 0.9:
            return self.agent.job.change_of_roles()
        return random.choice([RegisterName(key, self.name), LookUpName(key)])


def play(seed: int, skew_s: float = 60.0, job_class: type[Job] = Job) -> Job:
    """One whole schedule; whatever it raises names its seed."""
    job = job_class(seed, skew_s)
    try:
        job.run()
    except (Violation, Exception) as error:
        error.add_note(f"SIM_SEED={seed} at {job.world.now:.3f} s")
        raise
    return job
