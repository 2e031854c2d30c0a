"""Test each kind of wait in real processes, as a watcher thread and the master see it together."""

import pytest

HELPERS = '''
import contextlib, fnmatch, pathlib, threading, time
import runtime
from runtime.base import waits
from runtime.base.wait_records import complete_waits
from runtime.control.messages import ListWaits, index_waits_by_worker
from runtime.control.public import ask_sync


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def until_seen(name):
    until(pathlib.Path(name).exists)


def describe_main_threads_waits():
    own_name = runtime.current_worker().actor_info.name
    at_master = index_waits_by_worker(ask_sync(ListWaits()))
    own = complete_waits(waits.list_open_waits(), at_master.get(own_name, []))
    main = threading.main_thread().ident
    return "; ".join(
        f"{wait.kind}: {wait.what} on {', '.join(wait.on) or 'nobody'}"
        for wait in own
        if wait.thread in (main, 0)
    )


@contextlib.contextmanager
def expect(name, pattern):
    """Create the file `name` once the block is in the wait that `pattern` describes."""
    seen = []

    def has_appeared():
        seen.append(describe_main_threads_waits())
        return fnmatch.fnmatchcase(seen[-1], pattern)

    def watch():
        try:
            until(has_appeared)
        finally:
            pathlib.Path(name).touch()

    watcher = threading.Thread(target=watch)
    watcher.start()
    yield
    watcher.join()
    assert fnmatch.fnmatchcase(seen[-1], pattern), seen[-1]
    print("saw", seen[-1])
'''

RANKS = """
import asyncio
import runtime
from runtime.base import waits
from runtime.status.pulse import read_pulse
from helpers import expect, until, until_seen

manager = runtime.CheckpointManager("saved")
runtime.DatasetRegistry().register("numbers", "numbers.jsonl", "jsonl", shard_size=2)
shards = runtime.ShardIterator("numbers", mode="dynamic")


@runtime.rpc
def score(sample):
    until_seen("prefetch")


def run_rank_0():
    with expect("barrier", "barrier: barrier 'a' on t-1"):
        runtime.barrier("a")
    with expect("async barrier", "barrier: barrier 'b' on t-1"):
        asyncio.run(runtime.barrier_async("b"))

    with expect("lock", "lock: lock 'c' on t-1"), runtime.lock("c"):
        pass
    with expect("key", "key: key 'd' to appear on nobody"):
        next(runtime.kv.watch("d"))

    handle = manager.save({"step": 1}, 1)
    assert waits.find_oldest_wait() is None
    with expect("commit", "checkpoint: the checkpoint of step 1 in /* on t-1"):
        handle.committed.result()
    manager.save({"step": 2}, 2)
    with expect("wait", "checkpoint: the checkpoint of step 2 in /* on t-1"):
        manager.wait_sync()

    runtime.barrier("a shard is leased")
    with expect("shards", "other: the last shards of dataset 'numbers' on t-1"):
        for _ in shards:
            shards.ack()

    def ask_for_score(sample):
        return runtime.RoleGroup("t")[1].call("score", sample).result()

    with expect("prefetch", "call: t.score() on t-1"):
        list(runtime.ShardedDataset("numbers", world_size=2).map(ask_for_score).prefetch(2))

    from torch.utils.data import DataLoader

    loader = DataLoader([1], collate_fn=lambda _: until_seen("loader") or 0)
    with expect("loader", "other: a batch from a DataLoader worker on nobody"):
        list(runtime.DataLoaderIter(loader, num_actors=1))


def run_rank_1():
    until_seen("barrier")
    runtime.barrier("a")
    with runtime.lock("c"):
        until_seen("async barrier")
        runtime.barrier("b")
        until_seen("lock")
    until_seen("key")
    runtime.kv.put("d", 1)

    until_seen("commit")
    manager.save({"step": 1}, 1)
    until_seen("wait")
    manager.save({"step": 2}, 2).committed.result()

    next(shards)
    runtime.barrier("a shard is leased")
    until_seen("shards")
    shards.ack()


if runtime.current_worker().actor_info.rank == 0:
    run_rank_0()
else:
    run_rank_1()
runtime.barrier("the end")
assert waits.find_oldest_wait() is None
until(lambda: read_pulse(runtime.current_worker()._spec).barriers_passed == 4)
"""

PROGRAM = """
import asyncio
import runtime
from runtime.base import waits
from helpers import expect, until_seen


class Model:
    def step(self, name):
        if runtime.current_worker().actor_info.rank == 1:
            until_seen(name)

    def inspect_waits(self):
        return waits.list_open_waits(), waits.count_progress()


class Judge:
    def process(self, number):
        # The service waits for the dispatcher's orders meanwhile.
        assert waits.find_oldest_wait() is None
        until_seen("service")
        until_seen("items")
        until_seen("pipeline")
        return number


class Score:
    def execute(self, number):
        answer = self.ctx.call_service_async("judge", number, timeout=60)
        assert waits.find_oldest_wait() is None
        with expect("service", "call: judge.*.serve() on judge.*-0"):
            return answer.result()


class Flood:
    def open(self):
        self.expectation = expect("items", "other: items of queue 'flow.Flood.*' on Score.*-0")
        self.expectation.__enter__()

    def close(self):
        self.expectation.__exit__(None, None, None)

    def execute(self, number):
        with expect("room", "other: room in queue 'flow.Sink.*' on Sink.*-0"):
            yield from range(20)


class Sink:
    def execute(self, number):
        until_seen("room")


async def step_async(group):
    await group.run_all_workers_single_data_async("step", "async group")


if __name__ == "__main__":
    group = runtime.WorkerGroup(runtime.VirtualCluster([2]), Model, name_prefix="model")
    group.get_resource_usage()
    group.stuck_report(0)
    assert group.run_rank_0("inspect_waits") == ([], (0, 0))
    with expect("group", "call: model.step() on model-1"):
        group.run_all_workers_single_data("step", "group")
    with expect("async group", "call: model.step() on model-1"):
        asyncio.run(step_async(group))
    with expect("role group", "call: model.step() on model-1"):
        group.workers.call("step", "role group").result()

    env = runtime.Environment("scores")
    env.register_service("judge", Judge)
    env.from_collection([1]).map(Score).flat_map(Flood).sink(Sink, queue_size=1)
    with expect("pipeline", "other: the end of a pipeline on Score.*-0, Flood.*-0, Sink.*-0"):
        env.submit()
    assert waits.find_oldest_wait() is None
    assert not waits.list_queue_levels()
"""


@pytest.fixture(autouse=True)
def helpers(write):
    write("helpers.py", HELPERS)


def test_a_rank_waits_for_the_one_that_is_late(write, shell):
    write("ranks.py", RANKS)
    write("numbers.jsonl", '{"n": 1}\n' * 8)
    write("job.toml", '[roles.t]\nentry = "ranks.py"\ntotal = 2\n')
    output = shell("peer-runtime launch --job job.toml")
    assert output.count(" on t-1") == 7


def test_a_program_waits_for_its_worker_group_and_its_pipeline(write, shell):
    write("program.py", PROGRAM)
    output = shell("python program.py")
    assert output.count("call: model.step() on model-1") == 3
