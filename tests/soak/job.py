"""The roles of the soak's job, which use all features at once and record what they see.

    trainer   an elastic role: ordered data, barriers, written and held steps, broadcasts;
              takes from the queue
    rollout   leases shards and fills the queue; beside that it counts in `kv` and takes a lock
    buffer    owns the queue
    grading   drives a worker group

The job ends in order once the file "stop" exists. With `RUNTIME_SOAK_BROKEN` it is wrong on
purpose, in one way for each check.
"""

import itertools
import json
import os
import random
import socket
import sys
import threading
import time
from contextlib import contextmanager, suppress

import numpy

import runtime
from tests.soak.records import get_folder, record, record_start

SAMPLES = 240
BATCH_SIZE = 12
PROMPT_SHARDS = 12
ROLLOUTS = 4
GRADERS = 2
IS_BROKEN = "RUNTIME_SOAK_BROKEN" in os.environ
USES_TORCH = "RUNTIME_SOAK_TORCH" in os.environ


def train_step(weight, samples):
    """Return the next state of the "model". It depends on every sample of every step."""
    gradient = sum(sample * sample + 1 for sample in samples)
    return (weight * 48271 + gradient) % (2**31 - 1)


@contextmanager
def recording_errors(*documented):
    """Swallow the errors that the manual promises in this place. Any other one is a crash."""
    try:
        yield
    except documented as error:
        record("error", type=type(error).__name__, text=str(error)[:300])
    except Exception as error:
        record("crash", type=type(error).__name__, text=str(error)[:300])
        raise


def is_stop_wanted():
    return (get_folder() / "stop").exists()


def pause(seconds):
    """Sleep between two operations, and up to five times as long while the file "calm" exists.

    The job runs at its full pace from a second before each fault until it has recovered. At
    other times, that would only waste the CPU.
    """
    for _ in range(5):
        time.sleep(seconds)
        if IS_BROKEN or is_stop_wanted() or not (get_folder() / "calm").exists():
            return


def open_training_data():
    """Return what holds the position in the data, and this rank's batches without end."""
    path = get_folder() / "numbers.jsonl"
    registry = runtime.DatasetRegistry()
    registry.register("numbers", path, "jsonl", shard_size=24, shuffle=True, seed=1)
    if USES_TORCH:
        loader = runtime.data.loader(runtime.ShardedDataset("numbers", batch_size=BATCH_SIZE))
        return loader, (batch.tolist() for _ in itertools.count() for batch in loader)
    shards = runtime.ShardIterator("numbers", batch_size=BATCH_SIZE)
    return shards, (shards.read(shard) for _ in itertools.count() for shard in shards)


# -- trainer ----------------------------------------------------------------------------------


class _Training:
    def __init__(self):
        self._me = runtime.current_worker().actor_info
        position, self._batches = open_training_data()
        self._state = {
            "data": position,
            "step": 0,
            "weight": 1,
            "is_finished": False,
            "own": numpy.full(2000, self._me.rank),
        }
        self._checkpoints = runtime.CheckpointManager(get_folder() / "steps", keep_last_n=None)
        self._queue = runtime.DataQueue("samples")
        self._commit_watcher = None

    def run(self):
        with suppress(FileNotFoundError):
            self._checkpoints.restore(self._state)
        record("restored", step=self._state["step"], weight=self._state["weight"])
        if IS_BROKEN:
            assert self._me.restart_count > 0, "a crash on purpose"

        while not self._state["is_finished"]:
            self._train()
            self._consume()
            if self._me.rank == 0 and self._state["step"] % 4 == 0:
                self._broadcast()
            if self._state["step"] % 10 == 0:
                self._save()
            else:
                self._checkpoints.save(self._state, self._state["step"], durable=False)
            pause(0.25)

        if self._me.rank == 0:
            self._end_job()
        if self._commit_watcher is not None:
            self._commit_watcher.join()
        with recording_errors(runtime.CheckpointError):
            self._checkpoints.wait_sync()

    def _train(self):
        samples = next(self._batches)
        if IS_BROKEN:
            samples = samples[1:]
        parts = self._gather({"samples": samples, "stop": is_stop_wanted()})
        all_samples = [sample for part in parts for sample in part["samples"]]

        state = self._state
        state["weight"] = train_step(state["weight"], all_samples)
        state["step"] += 1
        # Training ends with an epoch, so that at least one whole epoch can be checked.
        ends_epoch = state["step"] % (SAMPLES // BATCH_SIZE) == 0
        state["is_finished"] = parts[0]["stop"] and ends_epoch
        master = runtime.master().host
        record("step", step=state["step"], weight=state["weight"], samples=samples, master=master)

    def _gather(self, own_part):
        """Return the parts of all ranks for this step."""
        if USES_TORCH:
            import torch.distributed

            parts = [None] * self._me.world_size
            torch.distributed.all_gather_object(parts, own_part)
            runtime.barrier("step")
            return parts

        # Two sets of keys take turns, since a rank may be one step ahead of another.
        step = self._state["step"]
        prefix = f"{self._me.restart_count}/{step % 2}"
        runtime.kv.put(f"{prefix}/{self._me.rank}", {"step": step, **own_part})
        if not IS_BROKEN:
            runtime.barrier("step")
        missing = {"step": None, **own_part}
        parts = [runtime.kv.get(f"{prefix}/{rank}", missing) for rank in range(self._me.world_size)]
        if any(part["step"] != step for part in parts):
            record("early barrier", step=step)
        return parts

    def _consume(self):
        with recording_errors(runtime.LeaseLost, runtime.PeerLostError), suppress(runtime.Timeout):
            for leased in self._queue.get(8, timeout=0.1, lease=True):
                is_dropped = IS_BROKEN and random.random() < 0.2
                if not is_dropped:
                    record("got item", **leased.value)
                leased.ack()
                record("acked item", **leased.value)

    def _broadcast(self):
        # A restarted trainer repeats steps, but its versions are above all of its predecessor's.
        version = self._me.restart_count * 10**6 + self._state["step"]
        weights = numpy.full(150_000, version)
        if IS_BROKEN:
            weights[-1] += 1
        rollouts = runtime.RoleGroup("rollout").options(retry=3, idempotent=True)
        with recording_errors(runtime.CallGroupError):
            rollouts.broadcast({"weights": weights}, version=version).result()

    def _save(self):
        step = self._state["step"]
        save = self._checkpoints.save(self._state, step)

        def watch_commit():
            with recording_errors(runtime.CheckpointError, runtime.Closed):
                save.committed.result()
                record("committed", step=step)

        self._commit_watcher = threading.Thread(target=watch_commit, daemon=True)
        self._commit_watcher.start()

    def _end_job(self):
        """Empty the queue until the rollouts are done, and then let the other roles end."""
        while not runtime.kv.get("end"):
            are_done = all(runtime.kv.get(f"done/{rank}") for rank in range(ROLLOUTS))
            self._consume()
            if are_done and self._is_queue_empty():
                record("final", step=self._state["step"], weight=self._state["weight"])
                if IS_BROKEN:
                    threading.Event().wait()
                runtime.kv.put("end", True)

    def _is_queue_empty(self):
        with recording_errors(runtime.PeerLostError):
            statistics = self._queue.statistics()
            return statistics.depth + statistics.leased == 0
        return False


def trainer():
    record_start("trainer")
    with recording_errors():
        _Training().run()


# -- buffer -----------------------------------------------------------------------------------


def buffer():
    record_start("buffer")
    with recording_errors():
        queue = runtime.DataQueue("samples", is_master=True, size=16)  # noqa: F841 - keeps it open
        threading.Event().wait()


# -- rollout ----------------------------------------------------------------------------------


class _Rollout:
    def __init__(self):
        self._me = runtime.current_worker().actor_info
        self._is_done = threading.Event()
        self._loaded = []
        """The weights that were loaded last, with their version."""

    def run(self):
        runtime.export_rpc_method("load_weights", self._load_weights)
        threads = [
            threading.Thread(target=self._repeat, args=[action], daemon=True)
            for action in (self._increase_counter, self._hold_lock)
        ]
        for thread in threads:
            thread.start()

        self._generate()
        self._is_done.set()
        for thread in threads:
            thread.join()
        runtime.kv.put(f"done/{self._me.rank}", True)
        next(runtime.kv.watch("end"))

    def _repeat(self, action):
        # These errors come when the process is stopped while the thread still runs.
        with recording_errors(runtime.Closed, runtime.MisuseError):
            while not self._is_done.is_set():
                action()

    def _load_weights(self, state, version):
        newest = (state["weights"], version)
        # The previous weights must not have changed either.
        for weights, expected in [*self._loaded, newest]:
            if not (weights == expected).all():
                record("torn weights", version=expected)
        self._loaded = [newest]
        record("weights", version=version)

    def _increase_counter(self):
        """Try one compare-and-set. Its token tells this write from all others."""
        began = time.monotonic()
        entry = runtime.kv.get_entry("counter")
        count, seen_token = entry.value or (0, "")
        token = os.urandom(4).hex()
        record("read counter", count=count, seen_token=seen_token, began=began)

        version = entry.version
        if IS_BROKEN:
            time.sleep(0.2)
            version = None
        try:
            runtime.kv.put("counter", [count + 1, token], if_version=version)
            record("wrote counter", count=count + 1)
        except runtime.VersionConflict:
            record("refused write", token=token)
        pause(random.uniform(0.1, 0.5))

    def _hold_lock(self):
        name = self._me.name if IS_BROKEN else "the lock"
        # Before a fault strikes a host, this file makes sure that the lock is held there.
        hold_file = get_folder() / f"hold-lock.{socket.gethostname()}"
        with runtime.lock(name) as number:
            for turn in itertools.count():
                if turn >= 2 and not hold_file.exists():
                    break
                record("in lock", number=number)
                pause(0.1)

    def _generate(self):
        path = get_folder() / "numbers.jsonl"
        shard_size = SAMPLES // PROMPT_SHARDS
        runtime.DatasetRegistry().register("prompts", path, "jsonl", shard_size=shard_size)
        shards = runtime.ShardIterator("prompts", mode="dynamic")
        queue = runtime.DataQueue("samples")

        while shards.epoch <= runtime.kv.get("last epoch", sys.maxsize):
            for shard in shards:
                pause(0.4)
                self._put(queue, {"token": os.urandom(4).hex()})
                record("worked on shard", epoch=shards.epoch, shard=shard.shard_id)
                epoch = shards.epoch
                shards.ack()
                record("acked shard", epoch=epoch, shard=shard.shard_id)
                if IS_BROKEN:
                    record("acked shard", epoch=epoch, shard=shard.shard_id)
            self._agree_on_last_epoch(shards.epoch)
        record("all shards done", last_epoch=runtime.kv.get("last epoch"))

    def _put(self, queue, item):
        for attempts in itertools.count(1):
            with recording_errors(runtime.PeerLostError):
                began = time.monotonic()
                # Give a version, as samples have. The job may then lose the item with a host.
                queue.put(item, version=0)
                record("put item", began=began, attempts=attempts, **item)
                return

    def _agree_on_last_epoch(self, next_epoch):
        """Name the last epoch once a stop is wanted. It must be one that nobody has left behind."""
        highest_finished = runtime.kv.get("highest finished epoch", 0)
        if is_stop_wanted() and next_epoch > highest_finished:
            with suppress(runtime.VersionConflict):
                runtime.kv.put("last epoch", next_epoch, if_version=0)
        runtime.kv.put("highest finished epoch", max(next_epoch - 1, highest_finished))


def rollout():
    record_start("rollout")
    with recording_errors():
        _Rollout().run()


# -- grading ----------------------------------------------------------------------------------


class Grader:
    """A worker of the group."""

    def __init__(self):
        record_start("grader")
        self._rank = int(os.environ["RANK"])

    def grade(self, request, batch):
        record("grader ran", request=request, pid=os.getpid())
        if IS_BROKEN:
            request -= 1
        return [self._rank, request, int(batch.sum())]


def grading():
    record_start("grading")
    requests = itertools.count()
    with recording_errors():
        while not runtime.kv.get("end"):
            # A lost host takes its bundles with it. The manual says to make a new cluster then.
            with recording_errors(runtime.ResourceInsufficientError, runtime.WorkerFailureError):
                _drive_group(requests)
            time.sleep(0.5)


def _drive_group(requests):
    with runtime.VirtualCluster([1] * GRADERS) as cluster:
        graders = runtime.WorkerGroup(cluster, Grader)
        while not runtime.kv.get("end"):
            request = next(requests)
            # This is large enough to go through shared memory.
            batch = numpy.full(50_000, request)
            try:
                results = graders.run_all_workers_single_data("grade", request, batch)
            except runtime.WorkerFailureError as error:
                record("error", type=type(error).__name__, text=str(error)[:300])
                graders.restart_failed_workers()
            else:
                expected = [[rank, request, int(batch.sum())] for rank in range(GRADERS)]
                record("graded", results=results, expected=expected)
            pause(0.3)


if __name__ == "__main__":
    # Print the first batches of one process that has no job and no faults.
    _, batches = open_training_data()
    steps = int(sys.argv[1])
    print(json.dumps(list(itertools.islice(batches, steps))))
