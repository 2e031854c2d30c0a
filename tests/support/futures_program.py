"""Pass futures between the processes of a job. `tests/integration/calls/test_futures.py` runs this.

`check_uses` tries each way to pass one. `check_hand_overs` moves many at random, and kills workers.
"""

import os
import re
import resource
import signal
import subprocess
import sys
import time
from random import Random

import numpy as np
import psutil
import pytest

import runtime
from runtime.base import held_values
from runtime.calls import context
from runtime.calls.references.exchange import RELEASE_DELAY_S

MIB = 2**20
PATIENCE_S = 60


def make_value(key):
    """Return the value that belongs to `key`. Every fourth is large enough for shared memory."""
    return np.full(50_000 if key % 4 == 0 else 10, key)


def wait_until(condition, what):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)


def send_without_waiting(hand, method, *args):
    """Cast only to rank 0, which is never killed, since a lost cast would fail the job."""
    if hand.rank == 0:
        hand.cast(method, *args)
    else:
        hand.call(method, *args).add_done_callback(lambda done: done.exception())


class Hand:
    """Holds futures by key. It reads one only as it drops it, so no copy hides an early release."""

    def __init__(self):
        self.futures = {}
        self.hands = runtime.RoleGroup("hand")
        self.queue = runtime.DataQueue("futures")

    @runtime.rpc
    def run(self, name, *args):
        return globals()[name](*args)

    @runtime.rpc
    def load_weights(self, weights, version):
        return runtime.put(weights["extra"].result() + version)

    @runtime.rpc
    def make(self, key):
        self.futures[key] = runtime.put(make_value(key))

    @runtime.rpc
    async def keep(self, futures):
        self.futures.update(futures)

    @runtime.rpc
    async def give(self, seed):
        return self.choose(seed)

    @runtime.rpc
    def pass_on(self, way, rank, seed, dies):
        """Hand a future over to the worker `rank`, or get one from it. Then die, if told to."""
        other = self.hands[rank]
        if way == "cast":
            send_without_waiting(other, "keep", self.choose(seed))
        elif way == "call":
            other.call("keep", self.choose(seed)).exception()
        elif way == "put":
            other.call("keep", runtime.put(self.choose(seed))).exception()
        elif way == "queue":
            self.queue.put(self.choose(seed))
            send_without_waiting(other, "take_from_queue")
        else:
            given = other.call("give", seed)
            self.futures.update({} if given.exception() else given.result())
        if dies:
            # The pause spreads the deaths over the steps of the hand-over.
            time.sleep(Random(seed).random() * 0.002)
            os.kill(os.getpid(), signal.SIGKILL)

    @runtime.rpc
    def take_from_queue(self):
        for futures in self.queue.get_nowait():
            self.futures.update(futures)

    @runtime.rpc
    def read_and_drop(self, limit=None):
        """Return how many values were right, and the owner and the cause of each lost one."""
        right_count = 0
        losses = []
        for key in list(self.futures)[:limit]:
            future = self.futures.pop(key, None)
            error = future and future.exception()
            if isinstance(error, runtime.ValueLostError):
                losses.append((error.owner, error.cause))
            elif future:
                assert np.array_equal(future.result(), make_value(key))
                right_count += 1
        return right_count, losses

    def choose(self, seed):
        """Return one future by its key. Mostly this worker gives it away, and keeps no copy."""
        random = Random(seed)
        futures = self.futures.copy()
        if not futures:
            futures[seed] = runtime.put(make_value(seed))
        key = random.choice(list(futures))
        if random.random() < 0.8:
            self.futures.pop(key, None)
        return {key: futures[key]}


def count_held_bytes():
    return held_values.count_bytes()


def count_known_futures():
    return len(context.get_current().endpoint.futures.table._futures)


def wait_until_nothing_is_held(hands):
    def is_all_released():
        counts = hands.call("run", "count_held_bytes").result()
        counts += hands.call("run", "count_known_futures").result()
        return not any([*counts, count_held_bytes(), count_known_futures()])

    wait_until(is_all_released, "values are still held")


# -- random hand-overs --------------------------------------------------------------------------


def check_hand_overs():
    random = Random(int(os.environ.get("SEED", "1")))
    queue = runtime.DataQueue("futures", is_master=True)
    hands = runtime.RoleGroup("hand")
    reads = []
    under_way = []
    kill_count = 0
    for number in range(int(os.environ["HAND_OVERS"])):
        rank = random.randrange(len(hands))
        way = random.choice(["cast", "call", "put", "queue", "result"])
        # Rank 0 is never killed, so its values must all survive.
        dies = rank != 0 and random.random() < 0.04
        kill_count += dies
        seed = random.getrandbits(40)
        under_way.append(hands[rank].call("pass_on", way, random.randrange(len(hands)), seed, dies))
        if number % 3 == 0:
            under_way.append(hands[random.choice([0, rank])].call("make", number))
        if number % 8 == 0:
            reads.append(random.choice(hands).call("read_and_drop", 1))
        while len(under_way) > (0 if dies else 4):
            error = under_way.pop(0).exception()
            assert error is None or isinstance(error, runtime.PeerLostError), error

    for future in under_way:
        future.exception()
    hands.wait_ready()
    time.sleep(RELEASE_DELAY_S + 0.5)  # All that was kept for the dead is released by then.
    for futures in queue.get_nowait(10**6):
        hands[0].call("keep", futures).result()
    futures = None
    reads += [hand.call("read_and_drop") for hand in hands]

    right_count = 0
    lost_count = 0
    for read in reads:
        if isinstance(read.exception(), runtime.PeerLostError):
            continue
        count, losses = read.result()
        right_count += count
        lost_count += len(losses)
        for owner, cause in losses:
            assert cause == "SIGKILL", f"a value of {owner} was lost: {cause}"
            assert not owner.startswith("hand-0")
    wait_until_nothing_is_held(hands)
    assert kill_count
    assert right_count
    print(f"{kill_count} kills, {right_count} values read, {lost_count} lost with their owners")


# -- each way to pass a future ------------------------------------------------------------------


def put_ones(size):
    return runtime.put(np.ones(size, np.uint8))


def add_up_and_overwrite(array):
    total = int(array.sum())
    array[:] = 0
    return total


def read_first(futures):
    return futures[0].result()


def wait_for_file(name):
    wait_until(lambda: os.path.exists(name), name)
    return name


def count_bytes_received():
    transport = context.get_current().endpoint._transport
    return sum(part._hub.counts["bytes_in"] for part in (transport._unix, transport._zmq) if part)


def count_descriptors_of_many_values():
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard_limit))
    futures = [runtime.put(np.full(20_000, number)) for number in range(400)]
    assert [future.result()[-1] for future in futures] == list(range(400))
    return psutil.Process().num_fds()


def run_command(name):
    command = [sys.executable, "-m", "runtime", name, runtime.current_worker().job_info.job_id]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def check_uses():
    queue = runtime.DataQueue("futures", is_master=True)
    hands = runtime.RoleGroup("hand")
    check_that_a_large_value_bypasses_the_driver(hands)
    check_that_a_returned_owner_stays(queue, hands)
    check_broadcast(hands)
    check_that_a_forked_child_reads_what_its_parent_has_dropped()
    check_why(hands)
    assert hands[0].call("run", "count_descriptors_of_many_values").result() <= 128 + 8
    with pytest.raises(runtime.MisuseError, match=r"use its result\(\)"):
        runtime.kv.put("key", runtime.put(1))
    wait_until_nothing_is_held(hands)


def check_that_a_large_value_bypasses_the_driver(hands):
    received_before = count_bytes_received()
    made = hands[0].call("run", "put_ones", 16 * MIB)
    for _ in range(2):
        assert hands.call("run", "add_up_and_overwrite", made).result() == [16 * MIB] * len(hands)
    assert count_bytes_received() - received_before < MIB
    assert count_held_bytes() < MIB

    def is_shown():
        lines = run_command("status").splitlines()
        return any(line.startswith("hand-0") and " 16 MiB" in line for line in lines)

    wait_until(is_shown, "status does not show the value")


def produce():
    runtime.DataQueue("futures").put(put_ones(MIB))


def check_that_a_returned_owner_stays(queue, hands):
    def has_producer_exited():
        return any(member.state == "exited" for member in runtime.members())

    [future] = queue.get()
    time.sleep(0.5)  # The producer would have left by now.
    assert not has_producer_exited()
    assert hands[-1].call("run", "add_up_and_overwrite", future).result() == MIB
    del future
    wait_until(has_producer_exited, "the producer stays for nobody")


def check_broadcast(hands):
    """Pass futures both ways with a broadcast to the workers of another host."""
    weights = {"layer": np.zeros(2 * MIB, np.uint8), "extra": runtime.put(1)}
    results = hands.broadcast(weights, version=hands[0].call("run", "put_ones", 1))
    assert [future.result().item() for future in results.result()] == [2] * len(hands)


def check_that_a_forked_child_reads_what_its_parent_has_dropped():
    future = put_ones(MIB)
    read_end, write_end = os.pipe()
    child = os.fork()
    if not child:
        os.read(read_end, 1)
        os._exit(0 if future.result().all() else 1)
    del future
    overwriting = runtime.put(np.zeros(MIB, np.uint8))
    os.write(write_end, b"!")
    assert os.waitpid(child, 0)[1] == 0
    assert not overwriting.result().any()


def check_why(hands):
    slow = hands[0].call("run", "wait_for_file", "go")
    reading = hands[1].call("run", "read_first", [slow])

    def is_explained():
        return re.search(r"hand-1 +waits for hand.run\(\), served by hand-0", run_command("why"))

    wait_until(is_explained, "why does not show the wait")
    open("go", "w").close()
    assert reading.result() == "go"
