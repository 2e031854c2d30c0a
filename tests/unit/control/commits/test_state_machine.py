"""Test the commits, with writers and workers that fail at any step."""

import random
from collections import Counter

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.base.messages import encode
from runtime.control.commits.events import RankExited, SaveCommitted
from runtime.control.commits.messages import OfferedBlob
from runtime.control.commits.state_machine import (
    BEGIN_TIMEOUT_S,
    CROSSED_TIMEOUT_S,
    Commits,
    divide_writes,
)
from runtime.control.events import MemberChanged
from runtime.control.state_machine import CallId, Emit, Later, decode_request


def list_events(effects):
    return [effect.event for effect in effects if isinstance(effect, Emit)]


class Rig:
    """Each message goes to a machine that was made from the last one's dump."""

    def __init__(self, world=2):
        self.machine = Commits()
        self.world = world
        self.count = 0
        self.events = []

    def ask(self, op, rank=0, token="", **values):
        state = msgpack.packb(self.machine.dump())
        self.machine = Commits()
        self.machine.load(msgpack.unpackb(state, strict_map_key=False))
        request = decode_request(self.machine, {"op": op, "rank": rank, "token": token, **values})
        answer, *effects = self.machine.handle(request, CallId(f"@agent-{rank}.a", 0), 0.0)
        self.events += list_events(effects)
        return answer if isinstance(answer, Later) else encode(answer.value)

    def begin(self, rank, step, path="p"):
        self.count += 1
        return self.ask(
            "begin", rank, str(self.count), path=path, role="t", step=step, world=self.world
        )

    def write_step(self, step):
        """Let all ranks write their parts. Return the token and the last rank's manifest."""
        for rank in range(self.world):
            token = self.begin(rank, step)
            self.ask("offer", rank, token, blobs={"index": [f"blob {rank}", 9]})
        for rank in range(self.world):
            answer = self.ask("written", rank, token)
        return token, answer["manifest"]


@given(
    st.lists(
        st.sets(st.integers(1, 1 << 32) | st.sampled_from([7, 1 << 30]), min_size=1, max_size=4),
        min_size=1,
        max_size=8,
    )
)
def test_each_byte_is_written_once_by_a_rank_that_has_it(sizes):
    extents, shares = divide_writes(
        {rank: {n: OfferedBlob(str(n), n) for n in own} for rank, own in enumerate(sizes)}
    )
    places = {}
    for rank, share in shares.items():
        for number, (blob, start, length) in enumerate(share):
            assert int(blob) in sizes[rank]
            places[rank, sum(before[2] for before in share[:number]), length] = blob, start
    for size in set().union(*sizes):
        start = 0
        for extent in extents[str(size)]:
            assert places.pop(tuple(extent)) == (str(size), start)
            start += extent[2]
        assert start == size
    assert not places


def test_replicas_write_equal_shares():
    _, shares = divide_writes({rank: {"w": OfferedBlob("w", 1 << 30)} for rank in range(8)})
    assert {share[0][2] for share in shares.values()} == {1 << 27}


def writer(rig, rank, tokens, seen):
    tokens[rank] = token = rig.begin(rank, 1)
    yield
    rig.ask("offer", rank, token, blobs={"index": [str(rank), 9]}, metadata="{}")
    while isinstance(answer := rig.ask("share", rank, token), Later):
        yield
    if "share" in answer:
        yield
        seen["parts"] += 1
        if "manifest" in rig.ask("written", rank, token):
            yield
            assert seen["parts"] == rig.world
            seen["manifests"] += 1
            yield
            rig.ask("committed", rank, token, path="p", size=1, name="t-0")
    while isinstance(answer := rig.ask("outcome", rank, token), Later):
        yield
    seen["failed" if answer["error"] else "counts"] += 1
    seen["discards"] += answer["discard"]


def test_whoever_dies_whenever_all_hear_one_outcome_and_no_manifest_lacks_a_part():
    total = Counter()
    for dice in map(random.Random, range(600)):
        rig = Rig(dice.randint(1, 4))
        tokens = {}
        seen = Counter()
        harmed = False
        writers = {rank: writer(rig, rank, tokens, seen) for rank in range(rig.world)}
        for _ in range(500):
            if not writers:
                break
            rank = dice.choice(list(writers))
            fault = dice.randrange(40)
            if fault < 2:
                rig.machine.handle_event(RankExited("t", rank, "SIGKILL", is_clean=False), 0)
            if fault == 0:
                rig.machine.handle_loss(f"@agent-{rank}.a", "no power", 0)
            if died := fault == 2 and rank in tokens:
                rig.ask("failed", rank, tokens[rank], error="its writer has died")
            died |= fault == 0 or (fault == 1 and rank not in tokens)
            harmed |= died
            if died or next(writers[rank], True):
                del writers[rank]
        assert not writers
        assert rig.ask("settled") is rig.machine.get_deadline() is None
        assert not (seen["failed"] and (seen["counts"] or not harmed))
        assert not (seen["manifests"] and seen["discards"])
        assert bool(seen["counts"]) <= bool(rig.ask("latest")) <= seen["manifests"] <= 1
        total += seen
    assert min(total["failed"], total["counts"]) > 100


@pytest.mark.parametrize("order", [1, -1])
def test_a_step_that_one_rank_saves_fails_and_the_next_one_does_not(order):
    rig = Rig()
    tokens = {step: rig.begin(rank, step) for rank, step in [(0, 5), (1, 10)][::order]}
    assert "same step" in rig.ask("outcome", 0, tokens[5])["error"]
    assert rig.begin(0, 10) == tokens[10]
    assert isinstance(rig.ask("settled", path="p", role="t"), Later)
    assert rig.ask("settled", path="p", role="judge") is None


def test_a_rank_that_does_not_come_is_named():
    rig = Rig()
    token = rig.begin(0, 1)
    rig.machine.tick(BEGIN_TIMEOUT_S)
    assert "rank 1 did not save it" in rig.ask("outcome", 0, token)["error"]


def test_trials_that_save_in_their_own_folders_fail_early():
    rig = Rig(world=4)
    tokens = [rig.begin(rank, 1, f"trial{rank}") for rank in range(3)]
    assert rig.machine.get_deadline() == CROSSED_TIMEOUT_S
    assert rig.machine.tick(CROSSED_TIMEOUT_S - 1) == []
    failures = list_events(rig.machine.tick(CROSSED_TIMEOUT_S))
    assert [failure.lacks_rank for failure in failures] == [True] * 3
    for rank, token in enumerate(tokens):
        assert "instead" in rig.ask("outcome", rank, token)["error"]
    assert rig.machine.get_deadline() is None


def test_ranks_may_save_to_two_paths_in_any_order_while_another_is_late():
    rig = Rig(world=3)
    for rank, path in [(0, "actor"), (1, "critic"), (0, "critic"), (1, "actor")]:
        token = rig.begin(rank, 1, path)
    assert rig.machine.get_deadline() == BEGIN_TIMEOUT_S
    rig.machine.tick(CROSSED_TIMEOUT_S)
    assert isinstance(rig.ask("outcome", 1, token), Later)


def test_a_restarted_gang_does_not_meet_the_failure_of_the_one_before():
    rig = Rig()
    old = rig.begin(0, 1)
    rig.machine.handle_event(RankExited("t", 1, "SIGKILL", is_clean=False), 0)
    rig.machine.handle_event(MemberChanged("t-1", "t", "starting", "t-1.1", gone=False), 0)
    assert rig.begin(1, 1) == rig.begin(0, 1) != old


def test_a_save_is_told_of_the_other_open_saves_in_its_folder():
    """It would otherwise sweep their parts as leftovers."""
    rig = Rig(world=1)
    own = rig.begin(0, 1)
    rig.ask("begin", 0, "beside", path="p", role="other", step=2, world=1)
    rig.ask("begin", 0, "elsewhere", path="q", role="other", step=3, world=1)
    assert rig.ask("others", 0, own)["steps"] == [2]


@pytest.mark.parametrize("ranks", [(0, 1), (1, 0)])
def test_the_manifest_has_the_metadata_of_rank_0_and_is_kept_if_any_rank_asks(ranks):
    rig = Rig()
    for rank in ranks:
        token = rig.begin(rank, 1)
        blobs = {"index": [str(rank), 9]}
        rig.ask("offer", rank, token, blobs=blobs, metadata=f"of {rank}", is_kept=rank == 1)
    rig.ask("written", 0, token)
    manifest = rig.ask("written", 1, token)["manifest"]
    assert (manifest["metadata"], manifest.get("is_kept")) == ("of 0", True)


def test_the_manifest_names_the_blobs_of_each_rank_and_keeps_no_step_unasked():
    _, manifest = Rig().write_step(1)
    assert manifest["ranks"] == [{"index": "blob 0"}, {"index": "blob 1"}]
    assert not manifest.get("is_kept")


@pytest.mark.parametrize(("worker", "role"), [("t-1", "t"), ("a name without a rank", "")])
def test_a_commit_is_announced_with_the_role_of_its_writer(worker, role):
    rig = Rig()
    token, _ = rig.write_step(7)
    rig.ask("committed", 1, token, path="p/t", name=worker)
    assert rig.events == [SaveCommitted(role, 7, "p/t", given_path="p")]


def test_a_step_that_has_failed_can_be_saved_again_after_a_later_one():
    rig = Rig()
    failed = rig.begin(0, 5)
    rig.ask("failed", 0, failed, error="disk full")
    token, _ = rig.write_step(10)
    rig.ask("committed", 1, token, path="p", name="t-1")
    assert rig.begin(1, 5) == rig.begin(0, 5) != failed


def test_a_waiting_save_names_the_ranks_that_hold_up_each_stage():
    def list_awaited():
        return rig.machine.list_awaited_workers(rig.ask("outcome", 0, token).topic)

    rig = Rig()
    token = rig.begin(0, 1)
    assert list_awaited() == ("t-1",)
    rig.begin(1, 1)
    rig.ask("offer", 1, token, blobs={"index": ["1", 9]})
    assert list_awaited() == ("t-0",)
    rig.ask("offer", 0, token, blobs={"index": ["0", 9]})
    assert list_awaited() == ("t-0", "t-1")
    rig.ask("written", 0, token)
    rig.ask("written", 1, token)
    assert list_awaited() == ("t-1",)


@pytest.mark.parametrize(("lost_rank", "fails"), [(0, False), (1, True), (2, False)])
def test_a_lost_host_fails_a_save_only_if_it_has_a_part_left_to_write(lost_rank, fails):
    rig = Rig()
    for rank in (0, 1):
        token = rig.begin(rank, 1)
        rig.ask("offer", rank, token, blobs={"index": [str(rank), 9]})
    rig.ask("written", 0, token)
    effects = rig.machine.handle_loss(f"@agent-{lost_rank}.a", "no power", 0.0)
    assert bool(list_events(effects)) == fails
