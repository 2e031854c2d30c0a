"""Datasets through real loaders, jobs, S3 and a coordinator."""

import asyncio
import gc
import os
import pickle
import re
from itertools import chain, islice

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import runtime
from runtime import (
    DatasetRegistry,
    MisuseError,
    ShardedDataset,
    ShardIterator,
    TrainingOrchestrator,
)
from runtime.data import loader

ALL = list(range(103))
pytestmark = pytest.mark.filterwarnings(
    "ignore:.*use of fork", "ignore:This DataLoader will create"
)


@pytest.fixture(autouse=True)
def numbers(write):
    path = write("n.jsonl", "\n".join(map(str, ALL)))
    DatasetRegistry().register("n", path, "jsonl", shard_size=10, shuffle=True)
    return path


def flat(batches):
    return [int(n) for batch in batches for n in batch]


@pytest.mark.parametrize("world", [2, 3, 5, 8])
def test_the_order_does_not_depend_on_the_ranks_and_none_goes_empty(world):
    loaders = [
        loader(ShardedDataset("n", batch_size=10, mix=3, rank=rank, world_size=world))
        for rank in range(world)
    ]
    batches = list(chain(*zip(*loaders, strict=True)))
    assert flat(batches) == list(ShardedDataset("n", mix=3)) != ALL == sorted(flat(batches))
    assert len(list(filter(len, batches))) == len(loaders[0]) * world


WAYS = {
    "itself": lambda d: d.map(str).filter(bool).prefetch(30).batch(4),
    "plain": lambda d: DataLoader(d, 4),
    "loader": lambda d: loader(d.batch(4)),
    "workers": lambda d: loader(d, 4, num_workers=2),
    "persistent": lambda d: loader(d, 4, num_workers=2, persistent_workers=True),
}


# Dynamic mode refuses a plain `DataLoader`, which reads ahead.
@pytest.mark.parametrize(
    ("way", "mode"),
    [(way, "ordered") for way in WAYS] + [(way, "dynamic") for way in WAYS if way != "plain"],
)
def test_a_resume_goes_on_at_the_right_sample(way, mode):
    source = WAYS[way](dataset := ShardedDataset("n", mode=mode))
    epochs = flat(source), flat(source)
    assert sorted(epochs[0]) == sorted(epochs[1]) == ALL
    assert epochs[0] != epochs[1]
    for count, begun in [(0, None), (4, None), (7, 0), (3, 2), (25, 1)]:
        dataset.reset()
        head, state = flat(islice(source, count)), dataset.state_dict()
        source = WAYS[way](dataset := ShardedDataset("n", mode=mode))
        loop = source if begun is None else iter(source)
        list(islice(loop, 0 if count == 25 else begun or 0))
        dataset.load_state_dict(state)
        dataset.set_epoch(0)
        assert (head + flat(loop), flat(source)) == epochs


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_loop_that_counts_its_batches_finds_no_epoch_empty(drop_last):
    def make():
        return loader(ShardedDataset("n", rank=1, world_size=2, drop_last=drop_last), 5)

    whole, counted, held, resumed = (make() for _ in range(4))
    for epoch in range(3):
        expected = flat(whole)
        assert flat(islice(counted, len(counted))) == flat(resumed) == expected
        assert counted.state_dict()["epoch"] == epoch + 1
        (resumed := make()).load_state_dict(counted.state_dict())
        assert flat(islice(loop := iter(held), len(held))) == expected
        assert held.state_dict()["epoch"] == epoch
    (resumed := make()).load_state_dict(held.state_dict())  # as if saved in the last step
    assert (resumed.state_dict()["epoch"], flat(resumed), flat(loop)) == (2, [], [])


@pytest.mark.parametrize("persistent", [False, True])
def test_the_workers_of_a_plain_data_loader_follow_the_dataset(persistent):
    dataset = ShardedDataset("n", batch_size=4)
    _, state, *rest = list(islice(dataset, 8)), dataset.state_dict(), list(dataset), list(dataset)
    source = DataLoader(dataset, 4, num_workers=2, persistent_workers=persistent)
    assert sorted(flat(source)) == ALL
    dataset.load_state_dict(state)
    assert [flat(source), flat(source)] == rest
    assert list(pickle.loads(pickle.dumps(dataset)).epochs(3)) == [2]
    with pytest.raises(MisuseError):
        dataset.state_dict()
    next(loop := iter(source))
    for call in (dataset.state_dict, lambda: dataset.load_state_dict(state)):
        with pytest.raises(MisuseError, match=r"runtime\.data\.loader"):
            call()
    del loop, source


def test_workers_draw_by_dataset_and_step_and_alike_on_tensor_parallel_ranks(monkeypatch):
    def draw(dataset, process_seed):
        with torch.random.fork_rng():
            torch.manual_seed(process_seed)
            noisy = ShardedDataset(dataset, rank=0, world_size=1).map(lambda _: torch.rand(()))
            return [batch.tolist() for batch in loader(noisy, 2, num_workers=1)]

    first = draw(range(4), 0)
    assert first[0] != first[1]
    assert draw(range(4), 0) == first != draw(range(4), 1)
    assert draw(range(1, 5), 0) != first
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert draw(range(4), 0) == draw(range(4), 1)


def test_a_position_of_one_rank_is_refused_for_others():
    def odd(world):
        return ShardedDataset("n", batch_size=12, world_size=world).filter(lambda n: n % 2)

    seen, state = [], odd(2).state_dict()
    for _ in range(10):
        (dataset := odd(2)).load_state_dict(state)
        seen, state = [*seen, next(iter(dataset))], dataset.state_dict()
    assert seen == list(odd(2))[:10]
    for other in (odd(3), ShardedDataset("n", world_size=2, mix=2)):
        with pytest.raises(MisuseError, match=r"this (data )?position"):
            other.load_state_dict(state)


async def test_shard_iterators():
    for rank, steps in enumerate((3, 5)):
        slices = ShardIterator("n", batch_size=8, rank=rank, world_size=2)
        assert sum(len(slices.read(shard)) for shard in slices) == 52 - rank
        slices.step_committed(steps - 1)
    assert (await anext(ShardIterator("n", batch_size=8))).position == 3
    one, other = (ShardIterator("n", mode="dynamic") for _ in range(2))
    stale = next(one)
    other.reset()
    shards = [shard async for shard in other]
    assert sorted(flat(map(other.read, shards))) == ALL
    with pytest.raises(runtime.LeaseLost):
        one.ack(stale)
    other.ack(shards[2])
    other.close()
    assert list(one) == shards[:2] + shards[3:]
    other.reset()
    assert (one.epoch, next(one), one.epoch) == (1, shards[0], 0)


@pytest.mark.parametrize("streams", [False, True])
def test_a_helper_that_dies_is_replaced(tmp_path, streams):
    def sample(n):
        if n == 99 or (n in (0, 9, 30) and not (tmp_path / str(n)).exists()):
            (tmp_path / str(n)).touch()
            os.kill(os.getpid(), 9)
        return n + 0

    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(40))

    def collate(some):
        return torch.tensor(list(map(sample, some)))

    assert (
        flat(
            runtime.DataLoaderIter(
                DataLoader(Stream() if streams else range(40), 3, collate_fn=collate), 2
            )
        )
        == ALL[:40]
    )
    undo = runtime.patch_dataloader(1)
    try:
        assert len(iter(DataLoader(range(5), 2))) == 3
        for bad, error in [(99, runtime.DatasetError), ("text", TypeError)]:
            with pytest.raises(error):
                list(DataLoader([bad], collate_fn=collate))
    finally:
        undo()
        gc.collect()  # the errors hold the loops


def test_files_on_s3(s3):
    for key, part in {"d/a.txt": ALL[:50], "d/x/b.txt": ALL[50:], "d2/c.txt": [0]}.items():
        s3.client.put_object(Bucket=s3.bucket, Key=key, Body="\n".join(map(str, part)))
    for path, count in {"d": 103, "d/*.txt": 50, "d/**/*.txt": 103, "d/a.txt": 50}.items():
        DatasetRegistry().register("s", f"{s3.url}/{path}", "text", shard_size=30)
        assert flat(loader(ShardedDataset("s"), 8, num_workers=path.count("*") % 2)) == ALL[:count]
    s3.client.put_object(Bucket=s3.bucket, Key="d[2]/e.txt", Body="7")
    DatasetRegistry().register("s", f"{s3.url}/d[2]", "text")
    assert list(ShardedDataset("s")) == ["7"]


def test_ranks_of_a_job_lease_each_sample_once_across_a_kill(write, shell):
    write(
        "t.py",
        """
        import os, runtime
        me, registry = runtime.current_worker().actor_info, runtime.DatasetRegistry()
        registry.register("n", "n.jsonl", "jsonl", shard_size=5)
        assert len(registry.get_assignment("n", me.rank, 0)) == 7
        state = {"data": (shards := runtime.ShardIterator("n", mode="dynamic")), "seen": []}
        checkpoints = runtime.CheckpointManager("c")
        if me.restart_count:
            checkpoints.restore(state)
        for count, shard in enumerate(shards):
            state["seen"] += shards.read(shard)
            shards.ack()
            if not me.restart_count and count == me.rank:
                checkpoints.save(state, 1).committed.result()
            if not me.restart_count and me.rank == 0 and count == 0:
                next(shards, None)
                os._exit(1)
        print(me.restart_count, "saw", *state["seen"])
        runtime.barrier("read")
        for count, _ in enumerate(data := runtime.ShardedDataset("n", 1, "dynamic")):
            if count % (2 + 9 * me.rank) == 0:  # some wait here while others are at the epoch's end
                data.state_dict()
    """,
    )
    output = shell("peer-runtime launch -n 3 --max-restarts 1 --preload torch t.py")
    assert sorted(flat(map(str.split, re.findall("1 saw(.*)", output)))) == ALL


async def test_workers_come_and_go_at_a_coordinator(tmp_path, monkeypatch, numbers, write, shell):
    monkeypatch.setenv("COORDINATOR_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS", "100")
    monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "3000")
    write(
        "dies.py",
        """
        import asyncio, os, runtime
        asyncio.run(runtime.TrainingOrchestrator("b").register_worker())
        next(runtime.ShardIterator("n", mode="dynamic"))
        assert len(runtime.DatasetRegistry().get_assignment("n", "b", 0)) == 5
        os._exit(0)
    """,
    )
    async with runtime.CoordinatorService(address="localhost:0") as coordinator:
        monkeypatch.setenv("COORDINATOR_URL", coordinator.address.replace("tcp", "http"))
        a, b, registry = (
            TrainingOrchestrator("a", None, 2, 0),
            TrainingOrchestrator("b", None, 2, 0),
            DatasetRegistry(),
        )
        await a.register_worker("10.0.0.1", 80, gpu_count=8)
        await a.heartbeat(step=3)
        with pytest.raises(MisuseError, match="these are free: 1"):
            await b.register_worker()
        registry.register("n", numbers, "jsonl", shard_size=10)
        shell("python dies.py")
        shards = ShardIterator("n", mode="dynamic")
        assert (
            sorted(shards.ack() or shard.shard_id for shard in shards) == ALL[:11]
        )  # blocks for the heartbeat timeout
        with pytest.raises(runtime.BarrierBroken, match="b: "):
            await a.wait_barrier("x")
        assert [len(registry.get_assignment("n", 0, epoch)) for epoch in (0, 1)] == [6, 11]
        b.rank = 1
        await b.register_worker()
        await asyncio.gather(a.wait_barrier("x"), b.wait_barrier("x"))
        assert [(one["gpu_count"], one["heartbeat"]) for one in await b.workers()] == [
            (8, {"step": 3}),
            (0, {}),
        ]
        await b.deregister()
    with pytest.raises(runtime.PeerLostError):
        await a.latest_checkpoint()
    await a.deregister()
