"""Script what the agents and workers of a gang ask of their master, in each phase of its life.

The scripts are the same whoever serves them. `scale_life.py` plays them against a whole agent and
measures time. `scale_master.py` plays them against the bare state machines, for tests that count.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any

from runtime.base.messages import encode
from runtime.control.barrier import ArriveAtBarrier
from runtime.control.commits import messages as saves
from runtime.control.kv import PutKey
from runtime.control.membership import messages as membership
from runtime.control.messages import Command, Envelope, ExplainWait, ListWaits
from runtime.control.state_machine import CallId
from runtime.weights.control import messages as weights

RANKS_PER_HOST = 8
ROLE = "trainer"
FIRST_AGENT = "@agent-0.0"

# The seconds within which all processes do a thing, each at a moment of its own.
_AGENT_START_S = 0.5
_WORKER_START_S = 3.0
_WORKER_EXIT_S = 2.0
_HASHING_S = 1.0
_PUBLISHING_S = 1.0

_PROGRESS_INTERVAL_S = 2.0
_PROGRESS_REPORTS = 3
"""How often a rank reports progress while it writes a checkpoint."""
_GOLDEN_RATIO = 1.618033988749895
_LOST_RANK = (
    "RuntimeError: [/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547] Connection closed by "
    "peer [10.0.0.1]:{}. This is typically caused by a remote worker crashing."
)

Script = Generator[Any, Any, None]
"""What a client does. It yields a request and is sent the answer, or yields seconds to pause."""


class ScriptedJob(ABC):
    """One gang with its agents. A phase only starts scripts, and a subclass serves them."""

    def __init__(self, hosts: int) -> None:
        self.hosts = hosts
        self.world = hosts * RANKS_PER_HOST
        self.peers: dict[int, str] = {}
        """The newest process of each rank."""
        self.last_numbers = Counter[str]()
        self.ending_clients: set[str] = set()
        """The clients that have ended or are about to, and whose requests may therefore fail."""
        self._scripts: dict[str, dict[int, Script]] = {}
        """By client and number, the script that waits for each open request."""
        self._sender_count = hosts * 2 // 3 * RANKS_PER_HOST
        self._version = 0
        self._known_senders: dict[int, str] = {}

    # -- running scripts --------------------------------------------------------------------------

    @abstractmethod
    def _submit(self, call: CallId, command: Command) -> None:
        """Send a command to the master, and later pass its answer to `_receive_answer`."""

    @abstractmethod
    def _pause(self, seconds: float, resume: Callable[[], None]) -> None:
        """Call `resume` after some time."""

    @abstractmethod
    def _disconnect(self, client: str) -> None:
        """End the connection of a client whose process has ended."""

    def run(self, client: str, script: Script, answer: Any = None) -> None:
        """Advance a script to its next request or pause."""
        try:
            step = script.send(answer)
        except StopIteration:
            return
        if isinstance(step, float):
            self._pause(step, partial(self.run, client, script))
            return

        self.last_numbers[client] += 1
        call = CallId(client, self.last_numbers[client])
        scripts = self._scripts.setdefault(client, {})
        command = step
        if not isinstance(step, ExplainWait):
            command = Envelope(step.state_machine, encode(step), open=list(scripts))
        scripts[call.id] = script
        self._submit(call, command)

    def send(self, client: str, *steps: Any) -> None:
        """Run a script of requests and pauses, whose answers do not matter."""
        self.run(client, (step for step in steps))

    def _receive_answer(self, call: CallId, answer: Any) -> None:
        self.run(call.client, self._scripts[call.client].pop(call.id), answer)

    def _receive_error(self, call: CallId, error: BaseException) -> None:
        if call.client not in self.ending_clients:
            raise error

    # -- the phases -------------------------------------------------------------------------------

    def start_other_agents(self) -> None:
        for node in range(1, self.hosts):
            self.run(name_agent(node), self._act_as_other_agent(node))

    def put_keys_with_ttl(self) -> None:
        for rank, peer in self.peers.items():
            self.send(peer, PutKey(f"key {rank}", ttl_s=3600.0))

    def pass_barrier(self) -> None:
        self.arrive(range(self.world))

    def look_at_barrier(self, late_count: int = 1) -> None:
        """Let ranks wait so long that each asks why, and that the watch for hangs looks."""
        waiting = range(late_count, self.world)
        self.arrive(waiting)
        self._explain_waits(waiting)
        self.arrive(range(late_count))

    def look_at_half_empty_barrier(self) -> None:
        self.look_at_barrier(late_count=self.world // 2)

    def save(self) -> None:
        """Let all ranks save a checkpoint. Somebody looks while they hash, and while they write."""
        for rank in range(self.world):
            self.run(name_agent(rank // RANKS_PER_HOST), self._save_rank(rank))
        writing_s = _PROGRESS_REPORTS * _PROGRESS_INTERVAL_S
        self.send(FIRST_AGENT, _HASHING_S / 2, ListWaits(), writing_s + _HASHING_S, ListWaits())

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
            self.send(self.peers[rank], _spread(rank, _PUBLISHING_S), request)

    def restart(self) -> None:
        """Kill a rank for which the others wait at a barrier."""
        self.arrive(range(1, self.world))
        self._end_worker(0, 0.0, signal=9, cause="SIGKILL")

    def fail_everywhere(self) -> None:
        """Let every rank raise an error with a traceback of 3 KB."""
        self._fail_ranks(lambda rank: "ValueError: bad batch")

    def fail_in_last_rank(self) -> None:
        """Let the last rank raise, and be reported after all others have lost their connection."""
        last_rank = self.world - 1
        self._fail_ranks(
            lambda rank: "ValueError: bad batch" if rank == last_rank else _LOST_RANK.format(rank)
        )

    def finish(self) -> None:
        """Let the program of each rank return."""
        for rank, peer in self.peers.items():
            self.run(peer, self._leave(rank))

    # -- agents -----------------------------------------------------------------------------------

    def _act_as_other_agent(self, node: int) -> Script:
        yield _spread(node, _AGENT_START_S)
        yield from self._register_agent(node)
        yield from self._follow_desired_state(node)
        self.ending_clients.add(name_agent(node))
        yield membership.ReportHostGone(node)

    def _register_agent(self, node: int) -> Script:
        ip = name_ip(node)
        yield membership.RegisterAgent(f"tcp://{ip}:40000", ip, node)

    def _follow_desired_state(self, node: int) -> Script:
        desired = {"version": 0, "end": None}
        while desired["end"] is None:
            desired = yield membership.GetDesiredState(node, desired["version"])
            self.apply_desired_state(desired)

    def apply_desired_state(self, desired: dict[str, Any]) -> None:
        """Start and stop the workers of one host, as its supervisor does."""
        if ROLE not in desired["roles"]:
            return
        role = desired["roles"][ROLE]
        _, port = role["master"]
        for worker in role["workers"]:
            peer = worker["peer"]
            rank = int(worker["name"].removeprefix(f"{ROLE}-"))
            if worker["want"] != "run":
                if peer not in self.ending_clients:
                    delay_s = _spread(rank, _WORKER_EXIT_S)
                    self._end_worker(rank, delay_s, signal=15, cause="SIGTERM", stopped=True)
            elif not port:
                if rank == 0:
                    self.send(FIRST_AGENT, membership.OfferPort(peer, 29500))
            elif self.peers.get(rank) != peer:
                self.peers[rank] = peer
                self.run(peer, self._act_as_worker(rank, desired["layout"]["version"]))

    def _end_worker(self, rank: int, delay_s: float, **how: Any) -> None:
        """Let a rank's process end after a delay, and its agent report that."""
        peer = self.peers[rank]
        self.ending_clients.add(peer)

        def report_exit() -> Script:
            yield delay_s
            self._disconnect(peer)
            yield membership.ReportExit(peer, **how)

        self.run(name_agent(rank // RANKS_PER_HOST), report_exit())

    def _fail_ranks(self, write_message: Callable[[int], str]) -> None:
        for rank in range(self.world):
            message = write_message(rank)
            type_name, _, _ = message.partition(":")
            error = {"type": type_name, "message": message, "traceback": "x" * 3000}
            self._end_worker(rank, 0.0, code=1, cause="exit 1", error=error)

    def _save_rank(self, rank: int) -> Script:
        yield saves.BeginSave("save", "/path", ROLE, 1, self.world, rank)
        yield _spread(rank, _HASHING_S)
        names = ("index", "model", "optimizer", "optimizer small", "geometries")
        blobs = {name: saves.OfferedBlob(_draw_text(f"{name} {rank}"), 1 << 28) for name in names}
        yield saves.OfferBlobs("save", rank, blobs, "{}")
        yield saves.GetShare("save", rank)

        for _ in range(_PROGRESS_REPORTS):
            yield _PROGRESS_INTERVAL_S
            yield saves.ReportWriteProgress("save", rank)
        yield _spread(rank, _HASHING_S)
        answer = yield saves.ReportWritten("save", rank)
        if answer["op"] == "manifest":
            yield saves.ReportCommitted("save", rank, "/path", name_worker(rank))
        yield saves.GetSaveOutcome("save", rank)

    # -- workers ----------------------------------------------------------------------------------

    def _act_as_worker(self, rank: int, version: int) -> Script:
        yield _spread(rank, _WORKER_START_S)
        yield from self._join(rank)
        while True:
            update = yield membership.GetUpdate(version, wait=True)
            version = update["version"]

    def _join(self, rank: int) -> Script:
        yield membership.JoinJob(_make_worker_address(rank))

    def _leave(self, rank: int) -> Script:
        yield _spread(rank, _WORKER_EXIT_S)
        self.ending_clients.add(self.peers[rank])
        yield membership.LeaveJob()
        self._end_worker(rank, 0.0, cause="exit 0")

    def arrive(self, ranks: Iterable[int]) -> None:
        """Let some ranks arrive at a barrier of all."""
        for rank in ranks:
            self.send(self.peers[rank], ArriveAtBarrier("barrier"))

    def _explain_waits(self, ranks: Iterable[int]) -> None:
        for rank in ranks:
            peer = self.peers[rank]
            self.send(peer, ExplainWait(self.last_numbers[peer]))
        self.send(FIRST_AGENT, ListWaits())

    def _fetch_weights(self, rank: int) -> Script:
        replica = tuple(map(name_worker, list_ranks(rank // RANKS_PER_HOST)))
        begin = weights.BeginUpdate("policy", self._describe(rank), replica, "")
        begin.min_version = self._version
        begin.known_senders = self._known_senders.get(rank, "")
        order = yield begin

        self._known_senders[rank] = order["senders"]["digest"]
        sources = self._name_senders()
        yield weights.ReportPinned("policy", order["attempt"], weights.AttemptReport(), sources)
        yield weights.ConfirmUpdate("policy", order["attempt"], weights.AttemptReport(), 1)

    def _name_senders(self) -> tuple[str, ...]:
        return (f"{ROLE}-[0-{self._sender_count - 1}]",)

    def _describe(self, rank: int) -> weights.Participant:
        host = name_host(rank // RANKS_PER_HOST)
        gpu = f"GPU-{_draw_text(-rank)}"
        return weights.Participant(self.peers[rank], _make_worker_address(rank), host, ROLE, gpu)


def name_agent(node: int) -> str:
    return f"@agent-{node}.0"


def name_host(node: int) -> str:
    return f"gpu-node-{node:04}"


def name_ip(node: int) -> str:
    return f"10.0.{node // 250}.{node % 250 + 1}"


def name_worker(rank: int) -> str:
    return f"{ROLE}-{rank}"


def list_ranks(node: int) -> range:
    return range(node * RANKS_PER_HOST, (node + 1) * RANKS_PER_HOST)


def _make_worker_address(rank: int) -> str:
    return f"tcp://{name_ip(rank // RANKS_PER_HOST)}:{40001 + rank}"


def _spread(number: int, within_s: float) -> float:
    """Return the delay of one process. The delays of any number of them are spread evenly."""
    return number * _GOLDEN_RATIO % 1 * within_s


def _draw_text(seed: object) -> str:
    """Return a text that compresses as badly as a real digest."""
    return hashlib.blake2b(str(seed).encode(), digest_size=16).hexdigest()
