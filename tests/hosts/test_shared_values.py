"""A value that four workers of another host read crosses the network once, in every way to call."""

ROLES = """
import os
import signal
from pathlib import Path

import numpy as np
import psutil

import runtime
from runtime.cluster import NamedSharding, VirtualCluster, WorkerGroup

MIB = 1 << 20
SIZE = 16 * MIB
SUMS = [SIZE] * 4


class Reader:
    @runtime.rpc
    def add_up(self, value):
        if isinstance(value, dict):
            value = value["future"].result()
        arrays = value if isinstance(value, list) else [value]
        total = sum(int(array.sum()) for array in arrays)
        arrays[0][0] = 99  # No other reader may see this.
        return total

    @runtime.rpc
    def make(self):
        return make_array()

    @runtime.rpc
    def hold(self, array):
        self.array = array
        return array is None or int(array.sum())

    @runtime.rpc
    def measure_memory(self):
        return psutil.Process().memory_full_info().pss

    @runtime.rpc
    def signal(self, pid, number):
        os.kill(pid, number)

    @runtime.rpc
    def get_pid(self):
        return os.getpid()


def make_array(size=SIZE):
    return np.ones(size, np.uint8)


def count_sent():
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


def check(way, send, expected=SUMS, transfers=1):
    before = count_sent()
    results = send()
    times = (count_sent() - before) / SIZE
    assert results == expected, way
    assert transfers - 0.1 < times < transfers + 0.5, f"{way}: {times:.1f} times on the network"


def check_memory(readers):
    for way in (runtime.put, lambda array: array):
        before = sum(readers.call("measure_memory").result())
        assert readers.call("hold", way(make_array(64 * MIB))).result() == [64 * MIB] * 4
        rise = sum(readers.call("measure_memory").result()) - before
        assert rise <= 128 * MIB, f"four readers of 64 MiB take {rise // MIB} MiB"
        readers.call("hold", None).result()


def check_ways(readers):
    def read_in_turn(value):
        return [reader.call("add_up", value).result() for reader in readers]

    def read(value):
        return readers.call("add_up", value).result()

    def cast():
        readers.cast("add_up", make_array())
        return read(np.array([SIZE]))

    check("call", lambda: read(make_array()))
    check("small arrays", lambda: read(np.split(make_array(), 512)))
    check("cast", cast)
    check("stream", lambda: [total for _, total in readers.stream("add_up", make_array())])
    check("put", lambda: read(runtime.put(make_array())))
    check("put, in turn", lambda: read_in_turn(runtime.put(make_array())))
    check("nested future", lambda: read({"future": runtime.put(make_array())}))
    check("future of a call", lambda: read(readers[0].call("make")))


def check_replicated_axis():
    cluster = VirtualCluster([2], hosts="host2")
    group = WorkerGroup(cluster, Reader, sharding_annotations=NamedSharding([[0, 1]], ["dp", "tp"]))
    axes = {"in_sharded_axes": ["dp"], "replicate_on_axes": ["tp"]}
    send = group.run_all_workers_sharded_data
    check("replicate_on_axes", lambda: send("add_up", [make_array()], **axes).result(), SUMS[:2])
    cluster.shutdown()


def check_failed_keepers(readers):
    pids = readers.call("get_pid").result()
    stored = runtime.put(make_array())
    readers[0].call("add_up", stored).result()
    readers[3].call("signal", pids[0], signal.SIGSTOP).result()
    check("frozen keeper", lambda: readers[1:].call("add_up", stored).result(), SUMS[1:])
    results = readers.stream("add_up", make_array())
    assert sorted(next(results) for _ in range(3)) == [(1, SIZE), (2, SIZE), (3, SIZE)]
    readers[3].call("signal", pids[0], signal.SIGCONT).result()
    assert list(results) == [(0, SIZE)]

    stored = runtime.put(make_array())
    readers[1].call("add_up", stored).result()
    readers[3].call("signal", pids[1], signal.SIGKILL).result()
    check("killed keeper", lambda: readers[2:].call("add_up", stored).result(), SUMS[2:])


def main():
    readers = runtime.RoleGroup("reader")
    readers.wait_ready(100)
    check_memory(readers)
    check_ways(readers)
    check_replicated_axis()
    check_failed_keepers(readers)
"""
JOB = """
[roles.caller]
entry = "roles:main"

[roles.reader]
entry = "roles:Reader"
total = 4
driver = false
restart = { max = 1 }
"""


def test_a_shared_value_crosses_the_network_once(hosts, write, tmp_path):
    write("roles.py", ROLES)
    write("job.toml", JOB)
    write("hosts", "host1 role=caller\nhost2 slots=6 role=reader\n")
    # The largest value does not fit into the arena, which is no reason for a copy or a warning.
    launch = "-m runtime launch --log-dir logs --arena 48MiB -H hosts --job job.toml"
    done = hosts.python(
        "host1", *launch.split(), env={"HOME": str(tmp_path)}, cwd=tmp_path, timeout=200
    )
    assert "arena" not in done.stdout + done.stderr
    hosts.assert_empty()
