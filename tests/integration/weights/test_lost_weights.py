"""A member that is killed after a broadcast answers nothing without the weights."""

ENGINE = """
import os, signal, time
from pytest import raises
import runtime
from runtime import RoleGroup, current_worker, rpc

def is_refused(missing="load_weights"):
    return raises(Exception, match=f"its restart has lost the weights .* to {missing}")

class Engine:
    def __init__(self):
        self.version = None

    @rpc
    def load_weights(self, weights, version):
        if not weights:
            raise ValueError("no weights")
        self.version = version

    @rpc
    def load_adapter(self, weights):
        pass

    @rpc
    def generate(self):
        return self.version

    @rpc
    def generate_rank(self):
        return current_worker().actor_info.rank

    @rpc
    async def generate_async(self):
        return self.version

    @rpc
    def generate_tokens(self):
        yield self.version

    @rpc
    def die(self):
        os.kill(os.getpid(), signal.SIGKILL)
"""

ROLES = """
WEIGHTS = {"w": [1.0]}

class Trainer(Engine):
    @rpc
    def publish(self):
        engines = RoleGroup("engine")
        engines[:6].broadcast(WEIGHTS, version=1).result()
        engines[5:6].broadcast(WEIGHTS, "load_adapter").result()
        engines[6:7].broadcast(WEIGHTS, version=1, warn_after_restart=False).result()

def restart(members):
    with raises(runtime.CallGroupError):
        members.call("die").result()
    members.wait_ready()

def main():
    trainers = RoleGroup("trainer")
    engines = RoleGroup("engine")
    trainers.call("publish").result()
    assert engines.call("generate").result() == [1] * 7 + [None]
    restart(trainers)
    restart(engines)

    # Each kind of handler is refused, each time.
    for method in ("generate", "generate", "generate_async"):
        with is_refused():
            engines[0].call(method).result()
    assert {engines[::7].call_any("generate_rank").result() for _ in range(6)} == {7}
    with is_refused():
        list(engines[1].stream("generate_tokens"))

    # A load that has failed does not count, and neither does one of two.
    with raises(ValueError):
        engines[2].call("load_weights", {}, 2).result()
    with is_refused():
        engines[2].call("generate").result()
    for version in (2, 3):
        engines[5].call("load_weights", WEIGHTS, version).result()
    with is_refused("load_adapter"):
        engines[5].call("generate").result()

    # These have their weights in time, or have opted out, or have never had a broadcast.
    engines[3:5].broadcast(WEIGHTS, version=2)
    assert engines[3:5].call("generate").result() == [2, 2]
    assert engines[6:].call("generate").result() == [None, None]
"""

JOB = """
[roles.main]
entry = "program:main"

[roles.trainer]
entry = "program:Trainer"
driver = false
restart = { policy = "one", max = 1 }

[roles.engine]
entry = "program:Engine"
total = 8
driver = false
restart = { policy = "one", max = 2 }
"""

GROUPS = """
def restart(group):
    with raises(runtime.WorkerFailureError):
        group.run_single_worker_single_data("die", 1)
    assert group.restart_failed_workers() == [1]

def generate(group, method):
    return group.run_all_workers_single_data(method)

with runtime.VirtualCluster([2], use_gpus=False) as cluster:
    with runtime.WorkerGroup(cluster, Engine) as group:
        group.workers.broadcast({"w": [1.0]}, version=1).result()
        restart(group)
        with is_refused():
            generate(group, "generate")
        group.workers.broadcast({"w": [2.0]}, version=2).result()
        assert generate(group, "generate_async") == [2, 2]

    # A later group of the same name inherits nothing, and its own broadcasts count.
    with runtime.WorkerGroup(cluster, Engine) as group:
        restart(group)
        assert generate(group, "generate") == [None, None]
        group.workers.broadcast({"w": [3.0]}, version=3).result()
        restart(group)
        with is_refused():
            generate(group, "generate_async")

    # Calls for any worker pass over one that is constructed anew, and then lacks its weights.
    class SlowToRestart(Engine):
        def __init__(self):
            super().__init__()
            if os.path.exists("killed"):
                open("constructing", "w").close()
                while not os.path.exists("served"):
                    time.sleep(0.02)

    def call_any_worker(group):
        futures = [group.submit("generate") for _ in range(4)]
        futures += [group.workers.call_any("generate") for _ in range(4)]
        return {future.result(60) for future in futures}

    with runtime.WorkerGroup(cluster, SlowToRestart, restart_on_failure=True) as group:
        group.workers.broadcast({"w": [4.0]}, version=4).result()
        open("killed", "w").close()
        with raises(runtime.WorkerFailureError):
            group.run_single_worker_single_data("die", 1)
        assert call_any_worker(group) == {4}
        while not os.path.exists("constructing"):
            time.sleep(0.02)
        assert call_any_worker(group) == {4}
        open("served", "w").close()
        assert group.restart_failed_workers() == []
        assert call_any_worker(group) == {4}

        group.workers.broadcast({"w": [5.0]}, version=5).result()
        while group.submit("generate_rank").result() != 1:
            pass
"""


def test_a_role_refuses_though_the_caller_has_not_broadcast_and_the_sender_is_new(write, launch):
    write("program.py", ENGINE + ROLES)
    job = launch("--job", write("job.toml", JOB))
    assert job.wait(120) == 0, job.describe()


def test_a_worker_group_refuses_until_it_gets_a_new_broadcast(write, shell):
    program = write("program.py", f"{ENGINE}{GROUPS}\nprint('done')")
    assert "done" in shell(f"python {program}")
