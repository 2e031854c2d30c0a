"""`call_any` while members start, die and lose their broadcasts, with and without an affinity."""

from __future__ import annotations

import asyncio
import pickle
import random
from collections import Counter, defaultdict
from itertools import pairwise

import pytest
import torch

from runtime.calls.calling import affinity
from runtime.calls.discovery.locator import PING
from runtime.calls.group import RoleGroup
from runtime.calls.handlers.readiness import PROBE_METHOD, SHARED_SYNC_LIMIT
from runtime.calls.outstanding import OpenWork
from runtime.calls.stub import remote
from runtime.errors import MisuseError, PeerLostError, Timeout
from tests.sim.network import NetworkSettings
from tests.unit.calls.support import World

# By default the loop idles for 42 turns before each step of its clock, and here are many steps.
pytestmark = pytest.mark.looptime(noop_cycles=0)


class Pool:
    """The role `w`, whose members note the calls that they run, and answer with their rank."""

    def __init__(self, job: World) -> None:
        self.job = job
        self.endpoints = {}
        self.log = []

    async def start(self, *ranks, has_lost_weights=False):
        for rank in ranks:
            endpoint = await self.job.start(f"w-{rank}", known=False)

            async def work(label=None, seconds=0.0, rank=rank, peer=endpoint.peer):
                self.log.append((peer, label))
                await asyncio.sleep(seconds)
                return rank

            for method in ("work", "other_work", "load_weights"):
                endpoint.export(method, work)
            endpoint.export("work_alone", work, concurrency=1)
            if has_lost_weights:
                endpoint.first_results.expect_broadcasts(["load_weights"])
            self.endpoints[rank] = endpoint
            self.job.directory.started(endpoint)

    async def kill(self, *ranks, for_good=False):
        for rank in ranks:
            await self.job.kill(self.endpoints.pop(rank), for_good=for_good)
        await asyncio.sleep(0.1)


@pytest.fixture
async def pool():
    job = World({"me": 1, "w": 4}, NetworkSettings(delay_s=(0.001, 0.005)))
    job.install(await job.start("me-0"))
    yield Pool(job)
    await job.close()


async def count_ranks(futures):
    async with asyncio.timeout(3000):
        return Counter([await future for future in futures])


def now():
    return asyncio.get_running_loop().time()


# -- one queue ----------------------------------------------------------------------------------


async def test_an_idle_member_takes_the_calls_that_wait(pool):
    await pool.start(0, 1)
    group = RoleGroup("w")[:2]
    long_call = group.call_any("work_alone", 0, 100)
    short_calls = [group.call_any("work_alone", number, 1) for number in range(1, 12)]
    assert len(await count_ranks(short_calls)) == 1
    assert not long_call.done()
    assert [label for _, label in pool.log][2:] == list(range(2, 12))
    await long_call


async def test_a_member_that_is_busy_with_a_direct_call_has_no_room(pool):
    await pool.start(0, 1)
    group = RoleGroup("w")[:2]
    direct = group[0].call("work_alone", 0, 100)
    assert await count_ranks([group.call_any("work_alone", 0, 1) for _ in range(9)]) == {1: 9}
    await direct


async def test_a_death_fails_only_the_call_that_had_begun(pool):
    await pool.start(0, 1)
    futures = [RoleGroup("w")[:2].call_any("work_alone", 0, 5) for _ in range(12)]
    await asyncio.sleep(1)
    await pool.kill(0)
    results = await asyncio.gather(*futures, return_exceptions=True)
    assert Counter(map(type, results)) == {PeerLostError: 1, int: 11}


async def test_held_calls_fail_when_their_last_member_is_gone(pool):
    await pool.start(0, 1)
    futures = [RoleGroup("w")[:2].call_any("work_alone", 0, 5) for _ in range(6)]
    await asyncio.sleep(1)
    await pool.kill(0, 1, for_good=True)
    results = await asyncio.gather(*futures, return_exceptions=True)
    assert Counter(map(type, results)) == {PeerLostError: 6}


async def test_a_held_call_keeps_its_deadline_and_is_waited_for_at_the_end(pool):
    await pool.start(0)
    group = RoleGroup("w")[:1]
    futures = [group.call_any("work_alone", number, 5) for number in range(3)]
    group.call_any("work_alone", "cancelled").cancel()
    with pytest.raises(Timeout, match="no worker of its pool has room"):
        await group.options(timeout=2).call_any("work_alone", "late")
    work = OpenWork(group._endpoint)
    while await work.list_outstanding():  # noqa: ASYNC110 - a program's end polls too
        await asyncio.sleep(0.1)
    await work.close()
    assert all(future.done() for future in futures)
    assert [label for _, label in pool.log] == [0, 1, 2]


async def test_a_held_call_that_waits_for_an_argument_lets_others_pass(pool):
    await pool.start(0, 1)
    slow = RoleGroup("w")[1].call("work", "slow", 100)
    group = RoleGroup("w")[:1]
    dependent = group.call_any("work_alone", slow)
    await count_ranks([group.call_any("work_alone", "other", 1) for _ in range(5)])
    assert not slow.done()
    await dependent


async def test_a_direct_call_follows_only_the_held_calls_with_which_it_shares_a_limit(pool):
    await pool.start(0, 1)
    group = RoleGroup("w")[:2]
    futures = [group.call_any("work_alone", "add", 1) for _ in range(8)]
    await group.call("work", "look")
    assert not futures[-1].done()
    await group.call("work_alone", "total")
    assert all(future.done() for future in futures)


async def test_sync_handlers_share_their_members_room(pool):
    await pool.start(0, 1)
    for endpoint in pool.endpoints.values():

        async def answer_probe(wait_s):
            return "", False, dict.fromkeys(["work", "other_work"], SHARED_SYNC_LIMIT)

        endpoint.unexport(PROBE_METHOD)
        endpoint.export(PROBE_METHOD, answer_probe)
    group = RoleGroup("w")[:2]
    long_call = group.call_any("other_work", 0, 100)
    assert len(await count_ranks([group.call_any("work", 0, 1) for _ in range(9)])) == 1
    await long_call


async def test_held_calls_fill_the_send_windows(pool):
    await pool.start(0, 1)
    group = RoleGroup("w")[:2]
    futures = [group.call_any("work_alone", bytes(4 << 20), 1) for _ in range(12)]
    await asyncio.sleep(0.5)
    routes = group._endpoint.caller.routes
    assert routes.list_full(["w-0", "w-1"]) == ["w-0", "w-1"]
    await count_ranks(futures)
    assert not routes.list_full(["w-0", "w-1"])


# -- members that are not ready -----------------------------------------------------------------


@pytest.mark.parametrize("method", ["work", "work_alone"])
async def test_no_call_waits_for_a_member_that_is_starting(pool, method):
    await pool.start(1, 3)
    group = RoleGroup("w")
    for _ in range(2):
        assert set(await count_ranks([group.call_any(method, 0, 0.1) for _ in range(40)])) == {1, 3}

    await pool.kill(1)
    assert set(await count_ranks([group.call_any(method, 0, 0.1) for _ in range(40)])) == {3}

    await pool.start(0, 1, 2)
    await asyncio.sleep(1)
    assert len(await count_ranks([group.call_any(method, 0, 0.1) for _ in range(40)])) == 4


async def test_unsent_calls_go_to_the_member_that_is_ready_first(pool):
    futures = [RoleGroup("w").call_any("work", 0, 60) for _ in range(20)]
    await asyncio.sleep(30)
    await pool.start(2)
    await asyncio.sleep(1)
    assert len(pool.log) == 20
    assert await count_ranks(futures) == {2: 20}


async def test_members_that_start_together_share_the_waiting_calls(pool):
    group = RoleGroup("w")
    futures = [group.options(affinity=key).call_any("work") for key in range(20)]
    await asyncio.sleep(30)
    for rank in range(4):
        await pool.start(rank)
        await asyncio.sleep(0.05)
    assert await count_ranks(futures) == dict.fromkeys(range(4), 5)


@pytest.mark.parametrize("early_count", [0, 1, 3])
async def test_the_first_member_to_start_is_not_left_with_a_whole_burst(pool, early_count):
    group = RoleGroup("w")
    await pool.start(*range(early_count))
    if early_count:
        await group.call_any("work")
        await asyncio.sleep(1)
    futures = [group.call_any("work_alone", 0, 1) for _ in range(200)]
    for rank in range(early_count, 4):
        await asyncio.sleep(2)
        await pool.start(rank)
    assert max((await count_ranks(futures)).values()) <= 65


async def test_a_steady_load_leaves_no_call_behind_at_a_starting_member(pool):
    await pool.start(0)
    group = RoleGroup("w")

    async def call_repeatedly():
        longest_wait = 0.0
        for _ in range(10):
            begun = now()
            await group.call_any("work_alone", 0, 1)
            longest_wait = max(longest_wait, now() - begun)
        return longest_wait

    assert max(await asyncio.gather(*[call_repeatedly() for _ in range(20)])) < 30


async def test_a_call_to_all_members_still_comes_after_the_calls_before_it(pool):
    group = RoleGroup("w")
    futures = [group.call_any("work", "add") for _ in range(8)]
    total = group.call("work", "total")
    for rank in range(4):
        await pool.start(rank)
        await asyncio.sleep(5)
    await total
    await count_ranks(futures)
    assert [label for _, label in pool.log] == ["add"] * 8 + ["total"] * 4


async def test_a_direct_call_that_is_given_up_holds_nothing_back(pool):
    group = RoleGroup("w")
    futures = [group.call_any("work") for _ in range(8)]
    await group.options(timeout=1, return_exceptions=True).call("work")
    await pool.start(0)
    assert await count_ranks(futures) == {0: 8}


@pytest.mark.parametrize("waits_for", ["its key's member", "an argument"])
async def test_a_broadcast_is_not_overtaken_by_calls_that_wait(pool, waits_for):
    group = RoleGroup("w")
    if waits_for == "an argument":
        await pool.start(3)
        seconds = group[3].call("work", "argument", 1)
        group = group[:3]
        futures = [group.call_any("work", "generate", seconds) for _ in range(3)]
    else:
        group = group[:3]
        futures = [group.options(affinity=key).call_any("work", "generate") for key in range(3)]
    loaded = group.broadcast({})
    for rank in range(3):
        await pool.start(rank)
        await asyncio.sleep(5)
    await loaded
    await count_ranks(futures)
    labels = [label for _, label in pool.log if label != "argument"]
    assert labels == ["generate"] * 3 + [{}] * 3


@pytest.mark.parametrize("seed", range(5))
async def test_a_call_that_moves_goes_before_the_calls_that_wait_for_its_result(pool, seed):
    rng = random.Random(seed)
    group = RoleGroup("w")
    futures = [group.call_any("work") for _ in range(7)]
    for _ in range(20):
        futures.append(group.call_any("work", rng.choice(futures)))
    futures += [group[0].call("work", future) for future in futures]
    await asyncio.sleep(5)
    await pool.start(0)
    assert await count_ranks(futures) == {0: 54}


async def test_a_call_that_moves_is_waited_for_at_the_end(pool):
    group = RoleGroup("w")
    futures = [group.call_any("work", number, 5) for number in range(4)]
    work = OpenWork(group._endpoint)
    await work.list_outstanding()
    await pool.start(0)
    while await work.list_outstanding():  # noqa: ASYNC110 - a program's end polls too
        await asyncio.sleep(0.1)
    assert all(future.done() for future in futures)
    await work.close()


async def test_a_waiting_call_keeps_its_deadline_and_can_be_cancelled(pool):
    group = RoleGroup("w").options(timeout=10)
    futures = [group.call_any("work", number, 60) for number in range(4)]
    cancelled = [group.call_any("work", "cancelled") for _ in range(4)]
    await asyncio.sleep(5)
    for future in cancelled:
        future.cancel()
    await pool.start(0)
    await asyncio.sleep(5.1)
    assert all(future.done() and isinstance(future.exception(), Timeout) for future in futures)
    assert sorted(label for _, label in pool.log) == [0, 1, 2, 3]
    assert not group._endpoint.balancer._queues


async def test_a_retry_does_not_wait_for_its_own_member_to_restart(pool):
    await pool.start(0, 1)
    future = RoleGroup("w")[:2].options(retry=1, idempotent=True).call_any("work", 0, 10)
    await asyncio.sleep(1)
    [first] = [rank for rank in (0, 1) if pool.endpoints[rank].peer == pool.log[0][0]]
    await pool.kill(first)
    await pool.kill(1 - first)
    await pool.start(first)
    assert await count_ranks([future]) == {first: 1}


async def test_a_member_that_is_gone_costs_a_call_only_one_attempt(pool):
    await pool.start(0)
    group = RoleGroup("w")[:2].options(idempotent=True)
    futures = [group.call_any("work", 0, 10) for _ in range(2)]
    await asyncio.sleep(1)
    await pool.kill(0, for_good=True)
    await asyncio.sleep(5)
    await pool.start(1)
    assert await count_ranks(futures) == {1: 2}

    await pool.kill(1, for_good=True)
    with pytest.raises(PeerLostError):
        await group.call_any("work")


async def test_a_call_fails_if_the_last_member_lacks_its_broadcast(pool):
    await pool.start(0, 1)
    await pool.kill(1)
    await pool.start(1, has_lost_weights=True)
    future = RoleGroup("w")[:2].options(idempotent=True).call_any("work", 0, 10)
    await asyncio.sleep(1)
    await pool.kill(0, for_good=True)
    with pytest.raises(MisuseError, match="Broadcast again"):
        await future


async def test_a_call_that_kills_each_member_runs_out_of_retries(pool):
    await pool.start(0, 1)
    future = RoleGroup("w")[:2].options(retry=2, idempotent=True).call_any("work", 0, 100)
    for _ in range(4):
        await asyncio.sleep(1)
        assert not future.done()
        [rank] = [rank for rank in (0, 1) if pool.endpoints[rank].peer == pool.log[-1][0]]
        await pool.kill(rank)
        await pool.start(rank)
    with pytest.raises(PeerLostError, match="SIGKILL"):
        await future


@pytest.mark.parametrize("has_called_before", [False, True])
async def test_a_member_that_has_lost_its_broadcast_gets_nothing(pool, has_called_before, caplog):
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w")
    if has_called_before:
        await group.call("work")
    await pool.kill(0, 1)
    await pool.start(0, has_lost_weights=True)
    await pool.start(1)
    if has_called_before:
        await group[0].call(PING)  # It is found unready before the first `call_any`.
        await asyncio.sleep(1)
    for _ in range(2):
        assert set(await count_ranks([group.call_any("work") for _ in range(12)])) == {1, 2, 3}
        await asyncio.sleep(1)
    [warning] = caplog.messages
    assert "write broadcast(..., warn_after_restart=False)" in warning

    with pytest.raises(MisuseError, match=r"w-0 refuses other_work\(\)"):
        await group[0].call("other_work")
    await asyncio.sleep(200)
    assert 0 not in await count_ranks([group.call_any("work") for _ in range(12)])
    assert caplog.text.count("while other workers are ready, since its restart") == 1

    await group[0].call("load_weights")
    await asyncio.sleep(0.1)
    assert len(await count_ranks([group.call_any("work") for _ in range(12)])) == 4


async def test_a_call_fails_if_all_members_lack_their_broadcast(pool):
    await pool.start(0, 1)
    await pool.kill(0, 1)
    await pool.start(0, 1, has_lost_weights=True)
    group = RoleGroup("w")[:2]
    for caller in (group, group.options(affinity="a")):
        with pytest.raises(MisuseError, match="Broadcast again"):
            await caller.call_any("work")
    assert pool.log == []


async def test_a_frozen_member_does_not_look_idle_when_its_calls_are_cancelled(pool):
    await pool.start(0, 1)
    group = RoleGroup("w")[:2]
    await group.call_any("work")
    await asyncio.sleep(1)
    frozen = pool.endpoints[0]
    held_records = []
    frozen.on_record = lambda *record: held_records.append(record)

    unanswered_count = 0
    for _ in range(20):
        future = group.call_any("work")
        await asyncio.sleep(1)
        unanswered_count += future.cancel()
    assert unanswered_count == 1

    del frozen.on_record
    for record in held_records:
        frozen.on_record(*record)
    await asyncio.sleep(1)
    assert {await group.call_any("work") for _ in range(4)} == {0, 1}


async def test_a_member_that_is_gone_is_not_looked_up_for_each_call(pool):
    await pool.start(0, 1, 2, 3)
    await pool.kill(0, for_good=True)
    group = RoleGroup("w")
    for _ in range(10):
        await count_ranks([group.call_any("work") for _ in range(50)])
    assert pool.job.directory.asked.count("w-0") < 5


# -- affinity -----------------------------------------------------------------------------------


async def test_a_key_keeps_its_member_and_a_new_one_gets_the_least_busy(pool):
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w")
    first = await group.options(affinity="a").call_any("work")
    busy = [group[rank].call("work", 0, 100) for rank in range(4) if rank != (first + 2) % 4]
    assert await group.options(affinity="a").call_any("other_work") == first
    assert await group.options(affinity=("b", 1)).call_any("work") == (first + 2) % 4
    await count_ranks(busy)


async def test_a_key_stays_through_errors_and_a_broken_link(pool):
    await pool.start(0, 1, 2, 3)
    episode = RoleGroup("w").options(affinity="a")
    rank = await episode.call_any("work")
    for _ in range(5):
        with pytest.raises(Timeout):
            await episode.options(timeout=1).call_any("work", 0, 2)
    assert await episode.call_any("work") == rank

    pool.job.directory.exit_cause_delay_s = 1.5
    link = episode._endpoint.caller.routes.find(f"w-{rank}").link
    link.close()
    episode._endpoint.on_link_lost(link, "reset")
    assert await episode.call_any("work") == rank


async def test_a_key_stays_with_a_restarted_member_that_is_slow_after_a_broken_link(pool):
    await pool.start(0, 1)
    await pool.kill(0, 1)
    await pool.start(0, 1)
    episode = RoleGroup("w")[:2].options(affinity="a")
    rank = await episode.call_any("work")

    async def answer_late(wait_s):
        await asyncio.sleep(5)
        return "", False, {}

    pool.endpoints[rank].unexport(PROBE_METHOD)
    pool.endpoints[rank].export(PROBE_METHOD, answer_late)
    link = episode._endpoint.caller.routes.find(f"w-{rank}").link
    link.close()
    episode._endpoint.on_link_lost(link, "reset")
    assert await episode.call_any("work") == rank


async def test_the_waiting_calls_of_a_key_move_together_and_in_order(pool):
    group = RoleGroup("w")
    futures = defaultdict(list)
    for turn in range(6):
        for key in range(8):
            method = ["work", "other_work"][turn % 2]
            futures[key].append(group.options(affinity=key).call_any(method, (key, turn)))
        await asyncio.sleep(0.15)
        if turn == 2:
            await pool.start(1, 2)
    for key in range(8):
        assert len(await count_ranks(futures[key])) == 1
        assert [turn for _, (other, turn) in pool.log if other == key] == list(range(6))


@pytest.mark.parametrize("turn_count", [2, 4])
async def test_idle_members_take_turns_at_new_keys_however_long_an_episode_is(pool, turn_count):
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w")
    ranks = Counter()
    for key in range(12):
        for _ in range(turn_count):
            ranks[await group.options(affinity=key).call_any("work")] += 1
    assert ranks == dict.fromkeys(range(4), 3 * turn_count)


async def test_slices_of_a_role_have_keys_of_their_own(pool):
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w")
    for half in (group[:2], group[2:]):
        assert await half.options(affinity="a").call_any("work") in [each.rank for each in half]
    futures = [half.options(affinity="a").call_any("work") for half in (group[:2], group[2:]) * 5]
    assert sorted((await count_ranks(futures)).values()) == [5, 5]


async def test_a_waiting_call_does_not_follow_its_key_out_of_its_slice(pool):
    episode = RoleGroup("w").options(affinity="a")
    first_half = episode[:2].call_any("work")
    await asyncio.sleep(1)
    await pool.start(3)
    assert await episode[2:].call_any("work") == 3
    await pool.start(1)
    assert await first_half == 1


async def test_an_affinity_and_the_other_options_leave_each_other_alone(pool):
    await pool.start(0, 1, 2, 3)

    @remote("w", how="any")
    async def work(label=None, seconds=0.0): ...

    group = RoleGroup("w")
    for call in [
        lambda *args: group.options(timeout=1).options(affinity=1).call_any("work", *args),
        lambda *args: group.options(affinity=2).options(timeout=1).call_any("work", *args),
        lambda *args: work.options(timeout=1).options(affinity=3)(*args),
        lambda *args: work.options(affinity=4).options(timeout=1)(*args),
    ]:
        assert len({await call() for _ in range(8)}) == 1
        with pytest.raises(Timeout):
            await call(0, 2)


async def test_what_would_not_keep_a_key_is_refused(pool):
    @remote("w")
    def work(): ...

    group = RoleGroup("w")
    for key in (torch.tensor(1), [1], ("a", object()), 0.5):
        with pytest.raises(MisuseError, match="cannot be an affinity: give a string"):
            group.options(affinity=key)
    with pytest.raises(MisuseError, match="which another process would not share"):
        pickle.dumps(group.options(affinity="a"))
    with pytest.raises(MisuseError, match='how="any"'):
        work.options(affinity="a")


async def test_only_idle_keys_are_forgotten(pool, monkeypatch):
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w")
    monkeypatch.setattr(affinity, "MAX_IDLE_KEYS", 10)
    table = group._endpoint.balancer.affinities = affinity.AffinityTable()

    held = group.options(affinity="held")
    held_rank = await held.call_any("work")
    running = group.options(affinity="running").call_any("work", 0, 1000)
    for key in range(200):
        await group.options(affinity=key).call_any("work")
    assert len(table._recent) + len(table._older) <= 22

    assert await group.options(affinity="held").call_any("work") == held_rank
    assert await group.options(affinity="running").call_any("work") == await running


@pytest.mark.parametrize("seed", range(10))
async def test_episodes_keep_their_process_through_random_deaths(pool, seed):
    rng = random.Random(seed)
    await pool.start(0, 1, 2, 3)
    group = RoleGroup("w").options(idempotent=True, retry=20)
    died_at = {}
    turns_by_key = defaultdict(list)

    async def play(key):
        for _ in range(30):
            begun = now()
            await group.options(affinity=key).call_any("work", key, rng.uniform(0, 1))
            # A death repeats a turn, but none waits for a start, which takes 5 s.
            assert now() - begun < 4
            peer = next(peer for peer, label in reversed(pool.log) if label == key)
            turns_by_key[key].append((peer, now()))

    async def kill_and_restart():
        for _ in range(3):
            await asyncio.sleep(rng.uniform(0, 2))
            ranks = rng.sample(range(4), rng.randint(1, 3))
            died_at.update({pool.endpoints[rank].peer: now() for rank in ranks})
            await pool.kill(*ranks)
            await asyncio.sleep(5)
            await pool.start(*ranks)
            await asyncio.sleep(0.5)

    await asyncio.gather(kill_and_restart(), *map(play, range(12)))
    for turns in turns_by_key.values():
        for (peer, _), (next_peer, answered_at) in pairwise(turns):
            assert peer == next_peer or died_at[peer] < answered_at
