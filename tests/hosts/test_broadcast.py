"""The memory that a broadcast takes on the sender's host and on another one."""

PROGRAM = """
import numpy as np

import runtime

MIB = 1 << 20


def read_status(field):
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) << 10 for line in status if line.startswith(field))


class Rollout:
    @runtime.rpc
    def load_weights(self, weights, version):
        self.weights = weights
        assert all(array.min() == array.max() == version for array in weights.values())
        return self.measure()

    @runtime.rpc
    def measure(self):
        return read_status("RssAnon")


if __name__ == "__main__":
    job = runtime.JobBuilder().role("rollout").run(Rollout).total(4).per_group(2).not_driver()
    with runtime.start(
        job.build(), hosts="host1,host2", arena="100MiB", log_dir="/tmp/logs"
    ) as run:
        group = run.group("rollout")
        before = group.call("measure").result(100)
        for version in range(3):
            weights = {layer: np.full(MIB, version, np.uint8) for layer in range(128)}
            after = group.broadcast(weights, version=version).result(100)
            rises = [(now - then) // MIB for now, then in zip(after, before)]
            assert max(rises) < 32, f"private MiB of each worker, for 128 MiB: {rises}"
"""


def test_workers_share_weights_that_are_larger_than_the_arena(hosts, write, tmp_path):
    program = write("weights.py", PROGRAM)
    hosts.python("host1", program, env={"HOME": str(tmp_path)}, cwd=tmp_path, timeout=200)
    hosts.assert_empty()
