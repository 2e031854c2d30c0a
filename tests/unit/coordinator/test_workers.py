"""Who has registered at a standing coordinator, and what follows for barriers and shards.

The machine runs in a real control plane, whose clock is a number that the test moves.
"""

import itertools

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.base.version import VERSION
from runtime.control.barrier import Barrier
from runtime.control.master import Master
from runtime.control.messages import Envelope
from runtime.control.plane import ControlPlane
from runtime.control.state_machine import CallId, Fail, Reply
from runtime.coordinator.workers import WorkerRegistry
from runtime.errors import BarrierBroken, ConfigError, MisuseError

HEARTBEAT_TIMEOUT_S = 30


class Coordinator:
    """A *process* is the name of a peer. Its worker id is what stands before the dot."""

    def __init__(self):
        self._workers = WorkerRegistry()
        plane = ControlPlane({"workers": self._workers, "barrier": Barrier()})
        self._master = Master(plane, HEARTBEAT_TIMEOUT_S)
        self._now = 0.0
        self._numbers = itertools.count()
        self._answers = {}

    def send(self, process, machine, **message):
        """Send a message, and return the call by which to look up its answer."""
        call = CallId(process, next(self._numbers))
        command = Envelope(machine, message, open=list(range(call.id)))
        self._take(self._master.handle(command, call, self._now))
        return call

    def waits(self, call):
        return call not in self._answers

    def explain_wait(self, call):
        return self._master.explain_wait(call).why

    def result(self, call):
        answer = self._answers[call]
        if isinstance(answer, Fail):
            raise answer.error
        return answer.value

    def ask(self, process, op, **fields):
        return self.result(self.send(process, "workers", op=op, **fields))

    def register(self, process, world=None, rank=None, **about):
        """Return the rank that the process gets."""
        self.ask(process, "hello", version=VERSION)
        who = {"worker_id": process.partition(".")[0], "world": world, "rank": rank}
        rank, _ = self.ask(process, "register", **who, about=about)
        return rank

    def leave(self, process):
        self.send(process, "workers", op="leave")

    def arrive(self, process):
        return self.send(process, "barrier", op="arrive", name="saved")

    def pass_time(self, seconds, beating=()):
        self._now += seconds
        for process in beating:
            self.send(process, "master", op="heartbeat")
        self._take(self._master.tick(self._now))

    def column(self, name):
        records = self.ask("visitor", "list")
        return [(record | record.get("about", {})).get(name) for record in records]

    def absent_in(self, epoch):
        _, absent = self.ask("visitor", "members", epoch=epoch)
        return absent

    def _take(self, effects):
        for effect in effects:
            if isinstance(effect, Reply | Fail):
                self._answers[effect.call] = effect
        # All that the machine knows must be in its dump, as plain data.
        state = msgpack.unpackb(msgpack.packb(self._workers.dump()))
        self._workers.load(WorkerRegistry().dump())
        self._workers.load(state)


def running(*processes):
    """Return a coordinator at which these processes have all the ranks."""
    coordinator = Coordinator()
    for process in processes:
        coordinator.register(process, world=len(processes))
    return coordinator


def test_the_first_registration_says_the_world_size():
    coordinator = Coordinator()
    assert coordinator.register("a", world=3, rank=1, gpu_count=8) == 1
    assert coordinator.register("b") == 0
    assert coordinator.column("state") == ["running", "running", "expected"]
    assert coordinator.column("gpu_count") == [None, 8, None]


def test_a_worker_that_says_no_world_size_is_alone():
    coordinator = Coordinator()
    coordinator.register("a")
    assert coordinator.column("worker_id") == ["a"]


@pytest.mark.parametrize(
    ("process", "wishes", "words"),
    [
        ("b", {"world": 2}, "the workers at this coordinator have 3"),
        ("b", {"rank": 0}, "these are free: 1, 2"),
        ("b", {"rank": 3}, "these are free: 1, 2"),
        ("a.2", {"rank": 1}, "that id has rank 0"),
    ],
)
def test_a_registration_that_does_not_fit_is_refused_and_changes_nothing(process, wishes, words):
    coordinator = Coordinator()
    coordinator.register("a", world=3)
    with pytest.raises(MisuseError, match=words):
        coordinator.register(process, **wishes)
    assert coordinator.column("peer") == ["a", None, None]


def test_there_is_no_rank_for_one_worker_too_many():
    with pytest.raises(MisuseError, match="c cannot register"):
        running("a", "b").register("c")


def test_an_absurd_world_size_is_refused():
    with pytest.raises(MisuseError, match="at most 65536"):
        Coordinator().register("a", world=65_537)


def test_shards_wait_until_all_ranks_have_registered():
    coordinator = Coordinator()
    gathered = coordinator.send("reader", "workers", op="gathered")
    coordinator.register("a", world=3, rank=1)
    assert coordinator.explain_wait(gathered) == "waiting for register_worker() of rank 0, 2"
    coordinator.register("b")
    assert coordinator.explain_wait(gathered) == "waiting for register_worker() of rank 2"
    coordinator.register("c")
    assert coordinator.result(gathered) is None


def test_a_barrier_waits_for_ranks_that_have_not_registered_yet():
    coordinator = Coordinator()
    coordinator.register("a", world=2)
    first = coordinator.arrive("a")
    coordinator.register("b")
    assert coordinator.waits(first)
    last = coordinator.arrive("b")
    assert coordinator.result(first) == coordinator.result(last)


def test_a_worker_that_leaves_breaks_the_barrier():
    coordinator = running("a", "b")
    waiting = coordinator.arrive("a")
    coordinator.leave("b")
    with pytest.raises(BarrierBroken, match="b: left"):
        coordinator.result(waiting)


def test_a_worker_is_gone_when_it_has_been_silent_for_the_heartbeat_timeout():
    coordinator = running("a", "b")
    waiting = coordinator.arrive("a")
    coordinator.pass_time(HEARTBEAT_TIMEOUT_S - 1, beating=["a"])
    assert coordinator.waits(waiting)
    coordinator.pass_time(1)
    assert coordinator.column("state") == ["running", "gone"]
    with pytest.raises(BarrierBroken, match="b: host unreachable"):
        coordinator.result(waiting)


def test_a_worker_with_the_same_id_takes_its_place_again():
    coordinator = running("a", "b", "c")
    coordinator.leave("a")
    coordinator.leave("b")
    assert coordinator.register("b.2") == 1


def test_a_process_that_was_replaced_is_not_heard_any_more():
    coordinator = running("a", "b")
    coordinator.register("b.2")
    with pytest.raises(MisuseError, match="another process has registered as b"):
        coordinator.result(coordinator.arrive("b"))
    assert coordinator.column("state") == ["running", "running"]


def test_registering_twice_is_registering_once():
    coordinator = running("a", "b")
    waiting = coordinator.arrive("a")
    assert coordinator.register("a") == 0
    coordinator.arrive("b")
    assert coordinator.result(waiting)


def test_when_one_worker_comes_back_barriers_wait_for_the_others_that_are_gone():
    coordinator = running("a", "b", "c")
    coordinator.leave("b")
    coordinator.leave("c")
    coordinator.register("b.2")
    arrivals = [coordinator.arrive("a"), coordinator.arrive("b.2")]
    assert all(map(coordinator.waits, arrivals))
    coordinator.register("c.2")
    coordinator.arrive("c.2")
    assert all(map(coordinator.result, arrivals))


def test_a_worker_that_is_gone_gets_no_share_of_epochs_that_nobody_has_asked_for_yet():
    coordinator = running("a", "b")
    assert coordinator.absent_in("epoch 0") == []
    coordinator.leave("b")
    assert coordinator.absent_in("epoch 0") == []
    assert coordinator.absent_in("epoch 1") == ["b"]
    coordinator.register("b.2")
    assert coordinator.absent_in("epoch 1") == ["b"]
    assert coordinator.absent_in("epoch 2") == []


@pytest.mark.parametrize("world", [1, 2, 3])
def test_when_all_ranks_are_gone_the_next_registration_begins_a_new_run(world):
    coordinator = running("a", "b")
    coordinator.leave("b")
    assert coordinator.absent_in("epoch 0") == ["b"]
    coordinator.leave("a")
    coordinator.register("new0", world=world)
    assert coordinator.column("state") == ["running"] + ["expected"] * (world - 1)
    assert coordinator.absent_in("epoch 0") == []
    for rank in range(1, world):
        coordinator.register(f"new{rank}")
    arrivals = [coordinator.arrive(f"new{rank}") for rank in range(world)]
    assert all(map(coordinator.result, arrivals))


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.sampled_from(["leave", None, 0, 1, 2]))))
def test_however_workers_come_and_go_each_has_the_rank_that_it_was_told_and_no_other(steps):
    coordinator = Coordinator()
    living = {}
    for number, (name, wish) in enumerate(steps):
        if wish == "leave":
            if name in living:
                _, process = living.pop(name)
                coordinator.leave(process)
        else:
            process = f"{name}.{number}"
            try:
                rank = coordinator.register(process, world=3, rank=wish)
            except MisuseError:
                # Without a wish, only a full coordinator refuses.
                assert wish is not None or (len(living) == 3 and name not in living)
            else:
                assert wish in (None, rank)
                living[name] = (rank, process)
        listed = coordinator.ask("visitor", "list")
        found = [(one["rank"], one["peer"]) for one in listed if one["state"] == "running"]
        assert found == sorted(living.values())


@pytest.mark.parametrize(("stated", "version"), [({}, "0.1.0"), ({"version": "9.0.0"}, "9.0.0")])
def test_a_worker_of_another_version_is_refused_with_both_versions(stated, version):
    with pytest.raises(ConfigError) as raised:
        Coordinator().ask("@node7:41.ab", "hello", **stated)
    expected = f"worker node7:41 has peer-runtime {version}, but the coordinator has {VERSION}"
    assert expected in str(raised.value)
