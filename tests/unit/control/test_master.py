"""The work of the control plane at a start grows with the number of workers, not with its square.

`python -m tests.unit.control.test_master 512 5120` prints counts and times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from bench.scale_hosts import read_steps
from bench.scale_job import FIRST_AGENT, name_agent
from bench.scale_master import PlayedJob
from runtime.base.messages import decode, decode_answer, encode
from runtime.base.wait_records import OpenWait
from runtime.control.commits.messages import BeginSave, GetShare, OfferBlobs
from runtime.control.failures import Death
from runtime.control.locks import AcquireLock
from runtime.control.master import Master
from runtime.control.membership.messages import (
    GetDesiredState,
    GetMembershipStatus,
    GetUpdate,
    LeaveJob,
    PackedUpdate,
    ReportExit,
    WaitForEnd,
)
from runtime.control.messages import (
    Envelope,
    Heartbeat,
    ListWaits,
    SharedWait,
    index_waits_by_worker,
)
from runtime.control.packing import pack, unpack
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.shard_leases.messages import (
    AckShard,
    LeaseShard,
    RegisterDataset,
    WaitForFreeShard,
)
from runtime.control.state_machine import CallId, Fail, Reply
from runtime.status.outcome import build_outcome
from runtime.status.report import Outcome, format_failure_box
from tests.support.work_counters import LineCounter


class Start:
    """Workers join one after another, eight to a host.

    Each listens for news, asks for the last worker and arrives at a barrier.
    """

    def __init__(self, size: int) -> None:
        self.questions = self.answers = 0
        self.heard: Counter[str] = Counter()
        """How often a watcher was told of each actor."""
        self._plane = Master(ControlPlane(build_state_machines("guest")))
        self._plane.plane.journal = []
        self._open: dict[str, dict[int, str]] = {}
        roles = [{"name": "t", "total": size, "policy": "one", "max": 1}]
        nodes = [{"name": f"h{n}", "slots": 8} for n in range(size // 8)]
        self.ask("agent-0", "begin", roles=roles, nodes=nodes, settings={}, address="a")
        for node in range(1, size // 8):
            self.ask(f"agent-{node}", "agent", node=node, address="a")
        for rank in range(size):
            peer = f"t-{rank}.00000000"
            self.ask(f"agent-{rank // 8}", "heartbeat", "master")
            self.ask(peer, "news", since=1, wait=True)
            self.ask(peer, "get", "kv", key="k")
            self.ask(peer, "join", address="mem://x")
            self.ask(peer, "resolve", name=f"t-{size - 1}")
            self.ask(peer, "arrive", "barrier", name="ready")

    def ask(self, client: str, op: str, machine: str = "membership", **fields: Any) -> None:
        self.questions += 1
        unanswered = self._open.setdefault(client, {})
        message = {"op": op, **fields}
        command = Envelope(machine, message, open=list(unanswered))
        unanswered[self.questions] = op
        self._plane.get_deadline()  # as the driver does before each entry
        for effect in self._plane.handle(command, CallId(client, self.questions), 0.0):
            assert not isinstance(effect, Fail), effect
            if isinstance(effect, Reply):
                self._answered(effect.call, effect.value)

    def _answered(self, call: CallId, value: Any) -> None:
        self.answers += 1
        if self._open[call.client].pop(call.id) == "news":
            update = decode(value, PackedUpdate).unpack()
            self.heard.update([*update.ended, *update.roles])
            self.ask(call.client, "news", since=value["version"], wait=True)

    def list_waits(self) -> list[SharedWait]:
        request = ListWaits()
        command = Envelope(request.state_machine, encode(request), open=[])
        (reply,) = self._plane.handle(command, CallId("agent-0", 0), 0.0)
        return decode_answer(request, reply.value)

    @property
    def entries(self) -> int:
        return len(self._plane.plane.journal)


def lines_run(work: Callable[[int], object], size: int) -> int:
    """A measure of work that does not depend on the machine's load."""
    with LineCounter() as lines:
        work(size)
    return lines.count


def test_the_users_waits_are_listed_without_a_log_entry_and_long_polls_are_not() -> None:
    start = Start(8)
    assert start.list_waits() == []

    for rank in range(6):
        start.ask(f"t-{rank}.00000000", "arrive", "barrier", name="late")
    for rank in (6, 7):
        start.ask(f"t-{rank}.00000000", "acquire", "locks", name="one", claim="c")
    entries = start.entries
    at_barrier = OpenWait("barrier", "barrier 'late'", on=("t-6", "t-7"))
    assert start.list_waits() == [
        SharedWait(at_barrier, [f"t-{rank}" for rank in range(6)]),
        SharedWait(OpenWait("lock", "lock 'one'", on=("t-6",)), ["t-7"]),
    ]
    assert start.entries == entries


def test_only_hosts_joins_and_arrivals_are_entries() -> None:
    assert Start(32).entries == 4 + 32 + 32


def test_ten_times_the_workers_are_ten_times_the_work() -> None:
    assert lines_run(Start, 320) < 10.3 * lines_run(Start, 32)


def test_ten_times_the_keys_are_ten_times_the_work() -> None:
    def put(keys: int) -> None:
        start = Start(8)
        for key in range(keys):
            start.ask("agent-0", "put", "kv", key=str(key))

    assert lines_run(put, 1000) < 10 * lines_run(put, 100)


def test_a_death_with_its_restart_is_one_entry_and_all_hear_of_it() -> None:
    start = Start(32)
    before = start.entries
    start.ask("agent-0", "exited", peer="t-3.00000000", signal=9)
    assert (start.entries - before, start.heard) == (1, {"t-3.00000000": 31})
    start.ask("agent-0", "attach", host="h0", owner=False)
    assert start.heard["guest"] == 31


def send_heartbeats(job: PlayedJob) -> None:
    for node in range(job.hosts):
        job.send(name_agent(node), Heartbeat(read_steps(node)))


def copy_state(job: PlayedJob) -> None:
    job.answer_bytes += len(msgpack.packb(job.master.plane.dump()))


LIFE = {
    "start": PlayedJob.start,
    "a heartbeat of each host": send_heartbeats,
    "status": lambda job: job.send(FIRST_AGENT, GetMembershipStatus()),
    "a barrier": PlayedJob.pass_barrier,
    "a barrier and a look, one rank late": PlayedJob.look_at_barrier,
    "the same, half are late": PlayedJob.look_at_half_empty_barrier,
    "a key with a ttl for each rank": PlayedJob.put_keys_with_ttl,
    "a save": PlayedJob.save,
    "the first version of weights": PlayedJob.update_weights,
    "the next version": PlayedJob.update_weights,
    "a restart of the gang": PlayedJob.restart,
    "a snapshot for a voter": copy_state,
    "ranks return": PlayedJob.finish,
}
FAILURES = {
    "all ranks raise": PlayedJob.fail_everywhere,
    "one rank raises, and the others lose it": PlayedJob.fail_in_last_rank,
}


def count_work_by_phase(hosts: int) -> dict[str, tuple[int, int]]:
    """Return the lines that each phase of a played job runs, and the bytes of its answers."""

    def count_work(job: PlayedJob, phase: Callable[[PlayedJob], None]) -> tuple[int, int]:
        job.answer_bytes = 0
        return lines_run(lambda _: job.play(phase), hosts), job.answer_bytes

    job = PlayedJob(hosts)
    counts = {name: count_work(job, phase) for name, phase in LIFE.items()}
    assert job.master.plane.is_over
    for name, phase in FAILURES.items():
        job = PlayedJob(hosts, max_restarts=0)
        job.play(PlayedJob.start)
        counts[name] = count_work(job, phase)
        assert job.master.plane.is_over
    return counts


def test_four_times_the_ranks_are_four_times_the_work_in_every_phase() -> None:
    count_work_by_phase(3)  # The first run imports and fills caches.
    small = count_work_by_phase(6)
    large = count_work_by_phase(24)
    # Each receiver must learn of each sender once, and each worker of each exit. That is packed.
    byte_factors = {
        "the first version of weights": 14,
        "a restart of the gang": 6,
        "ranks return": 6,
    }
    for name, (lines, answer_bytes) in large.items():
        assert lines < 4.3 * small[name][0], name
        assert answer_bytes < byte_factors.get(name, 4.7) * small[name][1], name


def ask_played(job: PlayedJob, request: Any, client: str = "@agent-0.0") -> Any:
    answers = []

    def script() -> Any:
        answers.append((yield request))

    job.run(client, script())
    job.serve()
    return decode_answer(request, answers[0])


def test_each_agent_gets_its_own_failures_and_the_same_box() -> None:
    job = PlayedJob(hosts=5, max_restarts=0)
    job.play(PlayedJob.start)
    job.play(PlayedJob.fail_everywhere)
    whole = ask_played(job, WaitForEnd())
    assert len(whole.others) == 39
    assert ask_played(job, GetDesiredState(0, since=0)).end.unpack() == whole

    end = ask_played(job, GetDesiredState(4, since=0)).end.unpack()
    assert [death.rank for death in end.others if death.host == "gpu-node-0004"] == [*range(32, 40)]
    assert len(end.others) <= 16 + 8
    boxes = [format_failure_box(build_outcome(each, Outcome())) for each in (end, whole)]
    assert boxes[0] == boxes[1]


@pytest.mark.parametrize("has_left", [False, True])
def test_every_host_names_a_cause_that_came_last_or_is_a_suspect(has_left: bool) -> None:
    job = PlayedJob(hosts=5, max_restarts=0)
    job.play(PlayedJob.start)
    if has_left:
        job.send("@agent-4.0", ReportExit(job.peers[39], cause="exit 0"))
    job.play(PlayedJob.fail_in_last_rank)
    whole = build_outcome(ask_played(job, WaitForEnd()), Outcome())
    assert whole.reason.startswith("trainer-39 on gpu-node-0004")
    assert bool(whole.failures[0].suspicion) == has_left

    for _master in ("first", "next"):
        for node in range(job.hosts):
            end = ask_played(job, GetDesiredState(node, since=0)).end.unpack()
            outcome = build_outcome(end, Outcome())
            assert outcome.failures[0] == whole.failures[0]
            assert format_failure_box(outcome) == format_failure_box(whole)
        job.master.plane.load(job.master.plane.dump())
        job.master.take_over({}, 1.0)


def test_a_master_that_is_elected_again_shares_no_answer_of_a_lost_entry() -> None:
    job = PlayedJob(hosts=1)
    job.play(PlayedJob.start)
    poll = GetUpdate(ask_played(job, GetUpdate(0)).version, wait=True)
    committed_state = job.master.plane.dump()
    for peer in list(job.peers.values())[:2]:
        job.master.plane.load(committed_state)
        job.master.take_over({}, 1.0)
        job.send(peer, LeaveJob())
        assert list(ask_played(job, poll).unpack().ended) == [peer]


def test_packed_answers_carry_file_names_that_are_not_utf_8() -> None:
    death = Death("t-0", "t", 0, cause="no file \udcff")
    assert unpack(pack(death), Death) == death


def wait_for_lock(job: PlayedJob) -> None:
    for peer in job.peers.values():
        job.send(peer, AcquireLock("lock", "claim"))


def wait_for_last_shards(job: PlayedJob) -> None:
    job.send(job.peers[0], RegisterDataset("data", "facts", b"index", job.world // 2))
    for peer in job.peers.values():
        job.send(peer, LeaseShard(0, dataset="data"))
        job.send(peer, WaitForFreeShard(0, dataset="data"))


@pytest.mark.parametrize("wait", [wait_for_lock, wait_for_last_shards])
def test_a_look_at_four_times_the_waiters_is_four_times_the_work(wait: Any) -> None:
    def count_lines_of_look(hosts: int) -> int:
        job = PlayedJob(hosts)
        job.play(PlayedJob.start)
        job.play(wait)
        return lines_run(lambda _: job.master.list_waits(), hosts)

    assert count_lines_of_look(16) < 4.3 * count_lines_of_look(4)


def test_a_look_names_the_readers_that_hold_the_last_shards_at_that_moment() -> None:
    job = PlayedJob(hosts=1)
    job.play(PlayedJob.start)
    job.play(wait_for_last_shards)
    for rank in range(3):
        (shared,) = ask_played(job, ListWaits())
        assert shared.wait.on == tuple(f"trainer-{holder}" for holder in range(rank, 4))
        job.send(job.peers[rank], AckShard(0, rank, 0, dataset="data"))


def test_pollers_take_the_same_steps_and_others_get_the_newest_update() -> None:
    start = Start(16)
    start.ask("agent-0", "exited", peer="t-3.00000000", signal=9)
    start.ask("agent-0", "exited", peer="t-4.00000000", signal=9)
    start.heard.clear()
    answers = start.answers
    start.ask("t-3.00000001", "news", since=1, wait=True)
    assert (start.answers - answers, start.heard) == (2, {"t-3.00000000": 1, "t-4.00000000": 1})
    assert GetUpdate(since=1).get_sharing_key() is None


def test_a_look_names_the_ranks_that_hold_up_a_save_at_that_moment() -> None:
    job = PlayedJob(hosts=1)
    job.play(PlayedJob.start)
    for rank in range(3):
        job.send("@agent-0.0", BeginSave("save", "/path", "trainer", 1, 3, rank))
    for rank, late in [(0, ("trainer-1", "trainer-2")), (2, ("trainer-1",))]:
        job.send("@agent-0.0", OfferBlobs("save", rank, {}, "{}"))
        job.send("@agent-0.0", GetShare("save", rank))
        (wait,) = index_waits_by_worker(ask_played(job, ListWaits()))["trainer-0"]
        assert (wait.kind, wait.on) == ("checkpoint", late)
