"""Play a job of HOSTS × 8 ranks against the real master, and measure each phase of its life.

`python -m bench.scale_master HOSTS` prints the figures as JSON.

There are no sockets and no voters, so the times are lower bounds. Clients answer at once, and
requests are served in order.
"""

from __future__ import annotations

import gc
import hashlib
import json
import random
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import msgpack

from runtime.base.messages import encode
from runtime.control.barrier import ArriveAtBarrier
from runtime.control.commits import messages as saves
from runtime.control.kv import PutKey
from runtime.control.master import Master
from runtime.control.membership import messages as membership
from runtime.control.messages import Envelope, ExplainWait, Heartbeat, ListWaits
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.state_machine import CallId, Fail, Reply
from runtime.plan.job_setup import HostDescription, JobSettings, RoleDescription
from runtime.weights.control import messages as weights

RANKS_PER_HOST = 8
_FIRST_AGENT = "@agent-0.0"
_TAKES_RUNS = "known_senders" in weights.BeginUpdate.__struct_fields__
"""False for a release in which the requests about weights list every sender."""
_LOST_RANK = (
    "RuntimeError: [/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547] Connection closed by "
    "peer [10.0.0.1]:{}. This is typically caused by a remote worker crashing."
)

Script = Generator[Any, Any, None]
"""What a client does. It yields its requests, and is sent the answers."""


@dataclass
class Cost:
    """The work of the master in one phase."""

    cpu_s: float = 0.0
    longest_step_s: float = 0.0
    answer_bytes: int = 0


class PlayedMaster:
    """A master whose clients are scripts."""

    def __init__(self) -> None:
        self.master = Master(ControlPlane(build_state_machines("driver")), heartbeat_timeout=1e9)
        self.cost = Cost()
        self.last_numbers = Counter[str]()
        self.dead_clients: set[str] = set()
        self._inbox: deque[tuple[Any, CallId]] = deque()
        self._scripts: dict[str, dict[int, Script]] = {}
        """By client and number, the script that waits for each open request."""

    def run(self, client: str, script: Script, answer: Any = None) -> None:
        """Advance a script to its next request, and queue that."""
        try:
            command = script.send(answer)
        except StopIteration:
            return
        self.last_numbers[client] += 1
        call = CallId(client, self.last_numbers[client])
        scripts = self._scripts.setdefault(client, {})
        if not isinstance(command, ExplainWait):
            command = Envelope(command.state_machine, encode(command), open=list(scripts))
        scripts[call.id] = script
        self._inbox.append((command, call))

    def send(self, client: str, request: Any) -> None:
        """Queue one request, whose answer does not matter."""
        self.run(client, (each for each in [request]))

    def serve(self) -> None:
        """Serve requests until all clients wait."""
        while self._inbox:
            command, call = self._inbox.popleft()
            began_at = time.process_time()
            effects = self.master.handle(command, call, 1.0)
            self.master.get_deadline()
            replies = [effect for effect in effects if isinstance(effect, Reply)]
            self.record_step(began_at, sum(len(msgpack.packb(each.value)) for each in replies))

            for effect in effects:
                if isinstance(effect, Fail) and effect.call.client not in self.dead_clients:
                    raise effect.error
            for answered, value in replies:
                self.run(answered.client, self._scripts[answered.client].pop(answered.id), value)

    def record_step(self, began_at: float, answer_bytes: int) -> None:
        spent_s = time.process_time() - began_at
        self.cost.cpu_s += spent_s
        self.cost.longest_step_s = max(self.cost.longest_step_s, spent_s)
        self.cost.answer_bytes += answer_bytes


class PlayedJob(PlayedMaster):
    """One gang with its agents."""

    def __init__(self, hosts: int, max_restarts: int = 9) -> None:
        super().__init__()
        self.hosts = hosts
        self.world = hosts * RANKS_PER_HOST
        self.peers: dict[int, str] = {}
        """The newest process of each rank."""
        self._max_restarts = max_restarts
        self._random = random.Random(0)
        self._sender_count = hosts * 2 // 3 * RANKS_PER_HOST
        self._version = 0
        self._known_senders: dict[int, str] = {}

    def play(self, phase: Callable[[PlayedJob], None]) -> Cost:
        self.cost = Cost()
        phase(self)
        self.serve()
        return self.cost

    # -- the phases -------------------------------------------------------------------------------

    def start(self) -> None:
        role = RoleDescription(
            "trainer",
            "elastic",
            self.world,
            nnodes=[self.hosts, self.hosts],
            nproc_per_node=RANKS_PER_HOST,
            policy="gang",
            max=self._max_restarts,
            driver=True,
        )
        nodes = [HostDescription(_name_host(node)) for node in range(self.hosts)]
        settings = JobSettings(fewest=self.hosts, most=self.hosts)
        self.send(_FIRST_AGENT, membership.BeginJob(settings, nodes, [role], "address"))
        for node in range(self.hosts):
            self.run(_name_agent(node), self._act_as_agent(node))

    def send_heartbeats(self) -> None:
        for node in range(self.hosts):
            steps = {f"trainer-{rank}": 7 for rank in _list_ranks(node)}
            self.send(_name_agent(node), Heartbeat(steps))

    def ask_for_status(self) -> None:
        self.send(_FIRST_AGENT, membership.GetMembershipStatus())

    def copy_state(self) -> None:
        """Make what a new master sends to each voter."""
        began_at = time.process_time()
        self.record_step(began_at, len(msgpack.packb(self.master.plane.dump())))

    def put_keys_with_ttl(self) -> None:
        for rank, peer in self.peers.items():
            self.send(peer, PutKey(f"key {rank}", ttl_s=600.0))

    def pass_barrier(self) -> None:
        self._arrive(self._shuffle_ranks())

    def look_at_barrier(self, late_count: int = 1) -> None:
        """Let ranks wait so long that each asks why, and that the watch for hangs looks."""
        waiting = range(late_count, self.world)
        self._arrive(waiting)
        self._explain_waits(waiting)
        self._arrive(range(late_count))

    def look_at_half_empty_barrier(self) -> None:
        self.look_at_barrier(late_count=self.world // 2)

    def save(self) -> None:
        """Let the ranks finish hashing, and then writing, one by one. Somebody looks halfway."""
        for rank in range(self.world):
            request = saves.BeginSave("save", "/path", "trainer", 1, self.world, rank)
            self.send(_name_agent(rank // RANKS_PER_HOST), request)
        for stage in (_offer_blobs, _finish_writing):
            for count, rank in enumerate(self._shuffle_ranks()):
                self.run(_name_agent(rank // RANKS_PER_HOST), stage(rank))
                if count == self.world // 2:
                    self.send(_FIRST_AGENT, ListWaits())
                self.serve()

    def update_weights(self) -> None:
        """Let two thirds of the hosts publish a version, and each other one fetch it as a replica.

        The replicas come first, and ask why they wait.
        """
        self._version += 1
        receivers = range(self._sender_count, self.world)
        for rank in receivers:
            self.run(self.peers[rank], self._fetch_weights(rank))
        self._explain_waits(receivers)

        senders = self._name_senders()
        for rank in range(self._sender_count):
            source = weights.WeightSource(self._describe(rank), self._version, _draw_text(rank))
            request = weights.AnnounceVersion("policy", self._version, source, senders)
            self.send(self.peers[rank], request)
            self.serve()

    def restart(self) -> None:
        """Kill a rank for which the others wait at a barrier."""
        self._arrive(range(1, self.world))
        self.run(_FIRST_AGENT, self._report_exits([self.peers[0]], signal=9, cause="SIGKILL"))

    def return_in_waves(self) -> None:
        ranks = self._shuffle_ranks()
        for wave in range(10):
            for rank in ranks[wave::10]:
                self.send(self.peers[rank], membership.LeaveJob())
                exits = self._report_exits([self.peers[rank]], cause="exit 0")
                self.run(_name_agent(rank // RANKS_PER_HOST), exits)
            self.serve()
        assert self.master.plane.is_over

    def fail_everywhere(self) -> None:
        """Let every rank raise an error with a traceback of 3 KB, in a job without restarts."""
        self._fail_ranks(lambda rank: "ValueError: bad batch")

    def fail_in_last_rank(self) -> None:
        """Let the last rank raise, and be reported after all others have lost their connection."""
        last_rank = self.world - 1
        self._fail_ranks(
            lambda rank: "ValueError: bad batch" if rank == last_rank else _LOST_RANK.format(rank)
        )

    # -- the clients ------------------------------------------------------------------------------

    def _act_as_agent(self, node: int) -> Script:
        if node:
            yield membership.RegisterAgent("tcp://10.0.0.1:1", "10.0.0.1", node)
        desired = {"version": 0, "end": None}
        while desired["end"] is None:
            desired = yield membership.GetDesiredState(node, desired["version"])
            if "trainer" in desired["roles"]:
                self._apply_desired_state(node, desired)
        if node:
            yield membership.ReportHostGone(node)
        else:
            yield membership.WaitForEnd(alone=True)

    def _apply_desired_state(self, node: int, desired: dict[str, Any]) -> None:
        role = desired["roles"]["trainer"]
        _, port = role["master"]
        to_stop = []
        for worker in role["workers"]:
            peer = worker["peer"]
            rank = int(worker["name"].removeprefix("trainer-"))
            if worker["want"] != "run":
                if peer not in self.dead_clients:
                    to_stop.append(peer)
            elif not port:
                if rank == 0:
                    self.send(_FIRST_AGENT, membership.OfferPort(peer, 29500))
            elif self.peers.get(rank) != peer:
                self.peers[rank] = peer
                self.run(peer, self._act_as_worker(peer, desired["layout"]["version"]))
        exits = self._report_exits(to_stop, signal=15, cause="SIGTERM", stopped=True)
        self.run(_name_agent(node), exits)

    def _act_as_worker(self, peer: str, version: int) -> Script:
        yield membership.JoinJob("tcp://10.0.0.1:2")
        while peer not in self.dead_clients:
            update = yield membership.GetUpdate(version, wait=True)
            version = update["version"]

    def _report_exits(self, peers: list[str], **how: Any) -> Script:
        self.dead_clients.update(peers)
        for peer in peers:
            yield membership.ReportExit(peer, **how)

    def _fail_ranks(self, write_message: Callable[[int], str]) -> None:
        def report_errors(node: int) -> Script:
            for rank in _list_ranks(node):
                message = write_message(rank)
                type_name, _, _ = message.partition(":")
                error = {"type": type_name, "message": message, "traceback": "x" * 3000}
                yield membership.ReportExit(self.peers[rank], code=1, cause="exit 1", error=error)

        self.dead_clients.update(self.peers.values())
        for node in range(self.hosts):
            self.run(_name_agent(node), report_errors(node))
        self.serve()
        assert self.master.plane.is_over

    def _fetch_weights(self, rank: int) -> Script:
        replica = tuple(f"trainer-{each}" for each in _list_ranks(rank // RANKS_PER_HOST))
        begin = weights.BeginUpdate("policy", self._describe(rank), replica, "")
        begin.min_version = self._version
        if _TAKES_RUNS:
            begin.known_senders = self._known_senders.get(rank, "")
        order = yield begin

        if _TAKES_RUNS:
            self._known_senders[rank] = order["senders"]["digest"]
            sources = self._name_senders()
        else:
            sources = tuple(source["participant"]["peer"] for source in order["sources"])
        yield weights.ReportPinned("policy", order["attempt"], weights.AttemptReport(), sources)
        yield weights.ConfirmUpdate("policy", order["attempt"], weights.AttemptReport(), 1)

    def _name_senders(self) -> tuple[str, ...]:
        if _TAKES_RUNS:
            return (f"trainer-[0-{self._sender_count - 1}]",)
        return tuple(f"trainer-{rank}" for rank in range(self._sender_count))

    def _describe(self, rank: int) -> weights.Participant:
        node = rank // RANKS_PER_HOST
        address = f"tcp://10.0.{node // 250}.{node % 250}:{40000 + rank}"
        gpu = f"GPU-{_draw_text(-rank)}"
        return weights.Participant(self.peers[rank], address, _name_host(node), "trainer", gpu)

    def _arrive(self, ranks: Iterable[int]) -> None:
        for rank in ranks:
            self.send(self.peers[rank], ArriveAtBarrier("barrier"))

    def _explain_waits(self, ranks: Iterable[int]) -> None:
        for rank in ranks:
            peer = self.peers[rank]
            self.send(peer, ExplainWait(self.last_numbers[peer]))
        self.send(_FIRST_AGENT, ListWaits())

    def _shuffle_ranks(self) -> list[int]:
        return self._random.sample(range(self.world), self.world)


def _offer_blobs(rank: int) -> Script:
    names = ("index", "model", "optimizer")
    blobs = {name: saves.OfferedBlob(_draw_text(f"{name} {rank}"), 1 << 28) for name in names}
    yield saves.OfferBlobs("save", rank, blobs, "{}")
    yield saves.GetShare("save", rank)


def _finish_writing(rank: int) -> Script:
    answer = yield saves.ReportWritten("save", rank)
    if answer["op"] == "manifest":
        yield saves.ReportCommitted("save", rank, "/path", f"trainer-{rank}")
    yield saves.GetSaveOutcome("save", rank)


def _name_agent(node: int) -> str:
    return f"@agent-{node}.0"


def _name_host(node: int) -> str:
    return f"gpu-node-{node:04}"


def _list_ranks(node: int) -> range:
    return range(node * RANKS_PER_HOST, (node + 1) * RANKS_PER_HOST)


def _draw_text(seed: object) -> str:
    """Return a text that compresses as badly as a real digest."""
    return hashlib.blake2b(str(seed).encode(), digest_size=16).hexdigest()


_PHASES: dict[str, Callable[[PlayedJob], None]] = {
    "start": PlayedJob.start,
    "a heartbeat of each host": PlayedJob.send_heartbeats,
    "status": PlayedJob.ask_for_status,
    "a barrier": PlayedJob.pass_barrier,
    "a barrier and a look, one rank late": PlayedJob.look_at_barrier,
    "the same, half are late": PlayedJob.look_at_half_empty_barrier,
    "a key with a ttl for each rank": PlayedJob.put_keys_with_ttl,
    "a save": PlayedJob.save,
    "the first version of weights": PlayedJob.update_weights,
    "the next version": PlayedJob.update_weights,
    "a restart of the gang": PlayedJob.restart,
    "a snapshot for a voter": PlayedJob.copy_state,
    "ranks return in ten waves": PlayedJob.return_in_waves,
}
_FAILURES: dict[str, Callable[[PlayedJob], None]] = {
    "all ranks raise": PlayedJob.fail_everywhere,
    "one rank raises, and the others lose it": PlayedJob.fail_in_last_rank,
}
"""Each of these phases ends a job of its own."""


def play_phases(hosts: int) -> Iterator[tuple[str, Callable[[], Cost]]]:
    """Yield the name of each phase, and a function that plays it. Call each before the next."""
    job = PlayedJob(hosts)
    for name, phase in _PHASES.items():
        yield name, partial(job.play, phase)

    for name, phase in _FAILURES.items():
        job = PlayedJob(hosts, max_restarts=0)
        job.play(PlayedJob.start)
        yield name, partial(job.play, phase)


def main() -> None:
    costs = {}
    for name, play in play_phases(int(sys.argv[1])):
        gc.collect()  # A phase is not to pay for a collection that earlier ones have made due.
        costs[name] = asdict(play())
    print(json.dumps(costs))


if __name__ == "__main__":
    main()
