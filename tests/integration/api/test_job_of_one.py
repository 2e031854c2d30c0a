"""A role is tested in pytest, without a launcher: `runtime.init(config=...)`."""

import gc
import multiprocessing
import os
import signal
import sys
from collections import Counter

import pytest
import torch

import runtime
from runtime.calls.handlers.time_limit import limit_time
from runtime.checkpoint import CheckpointManager


def rollout(config):
    worker = runtime.current_worker()
    samples = runtime.DataQueue("samples")  # the trainer owns it
    for step in range(config["steps"]):
        samples.put((worker.actor_info.rank, step))
        worker.report(step)


@pytest.fixture(autouse=True)
def _end_job():
    yield
    runtime.shutdown()


@pytest.mark.parametrize("steps", [2, 3])
def test_rollout(steps):
    worker = runtime.init(config={"steps": steps})
    samples = runtime.DataQueue("samples", is_master=True)

    rollout(worker.job_info.user_config)

    assert samples.get(10) == [(0, step) for step in range(steps)]
    assert worker.progress.step == steps - 1


async def test_an_async_test_plays_the_other_roles():
    runtime.init(config={})
    prompts = runtime.DataQueue("prompts", is_master=True)
    await runtime.DataQueue("prompts").put_async("2 + 2")
    assert await prompts.get_async() == ["2 + 2"]


def test_the_next_job_ends_the_last_and_has_nothing_of_it():
    config = {"seen": []}
    runtime.init(config=config).job_info.user_config["seen"].append(1)
    runtime.DataQueue("samples", is_master=True).put(1)
    runtime.kv.put("key", 1)

    worker = runtime.init(config=config)

    assert runtime.init() is worker is runtime.current_worker()
    assert worker.job_info.user_config == {"seen": []}
    assert runtime.DataQueue("samples", is_master=True).get_nowait() == []
    assert runtime.kv.get("key") is None
    runtime.barrier("alone")


def test_a_later_test_can_start_a_job(tmp_path):
    runtime.init(config={})
    job = runtime.JobBuilder().role("idle").run(os.getpid).build()

    with runtime.start(job, log_dir=tmp_path) as run:
        assert len(run.group("idle")) == 1


def test_the_process_is_left_as_it_was():
    def look():
        settings = (sys.getswitchinterval(), gc.get_threshold(), dict(os.environ))
        return settings, signal.getsignal(signal.SIGTERM), os.listdir("/proc/self/fd")

    gc.collect()
    before = look()
    runtime.init(config={})
    child = multiprocessing.get_context("fork").Process(target=runtime.shutdown)
    child.start()
    child.join()
    child.close()
    runtime.barrier("the child has not ended the job")
    runtime.shutdown()
    gc.collect()

    assert look() == before
    with pytest.raises(runtime.MisuseError, match=r"In a test, call runtime.init\(config="):
        runtime.current_worker()


def test_it_can_call_itself_but_has_no_other_roles():
    class Tool:
        @runtime.rpc
        def add(self, a, b):
            return a + b

    runtime.init(config={})
    runtime.export_rpc_instance(None, Tool())
    [me] = runtime.RoleGroup("default")

    assert me.call("add", 1, 2).result() == 3
    with pytest.raises(runtime.MisuseError, match="no role 'engine'; its roles are: default"):
        runtime.RoleGroup("engine")


def test_a_worker_group_is_refused():
    runtime.init(config={})
    with pytest.raises(runtime.MisuseError, match=r"leave out runtime\.init\(\)"):
        runtime.WorkerGroup(runtime.VirtualCluster([1]), runtime.WorkerBuilder(Counter))


def test_it_is_never_killed_for_a_handler():
    runtime.init(config={})
    with pytest.raises(runtime.MisuseError, match="or call it directly"):
        limit_time("step", print, 1)()


def test_weights_and_checkpoints_work_in_one_job_after_another(tmp_path):
    for version in (1, 2):
        runtime.init(config={})
        weights = {"w": torch.zeros(2)}
        receiver = runtime.WeightReceiver("policy", weights)
        runtime.WeightSender("policy", {"w": torch.full((2,), float(version))}).publish(version)
        assert receiver.update(min_version=version) == version
        assert weights["w"].tolist() == [version, version]

    checkpoints = CheckpointManager(tmp_path)
    checkpoints.save(weights, 2)
    runtime.shutdown()  # It does not cut off a save in the background.
    checkpoints.wait_sync()
    restored = {"w": torch.zeros(2)}
    checkpoints.restore(restored)
    assert restored["w"].tolist() == [2, 2]


def test_a_config_is_refused_if_it_is_a_text_or_there_are_other_ranks(monkeypatch):
    with pytest.raises(runtime.MisuseError, match="must be a dict, a dataclass or an OmegaConf"):
        runtime.init(config="job.toml")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(runtime.MisuseError, match="part of a job already: leave out config="):
        runtime.init(config={})


SCRIPT = """
import runtime

worker = runtime.init()
assert runtime.init() is worker is runtime.current_worker()

@runtime.rpc
def last_step():
    return worker.progress.step

with worker.phase("evaluation", timeout=60):
    worker.report(3, loss=0.5)
assert not worker.agree_to_stop()
runtime.barrier("done")
print(runtime.RoleGroup("default").call("last_step").result(timeout=60))
"""


def test_a_script_that_calls_init_runs_in_plain_python(write, shell):
    write("train.py", SCRIPT)
    assert shell("python train.py 2>stderr").strip() == "[3]"
    [notice] = shell("cat stderr").splitlines()
    assert notice.endswith("runs as a job of one worker")
