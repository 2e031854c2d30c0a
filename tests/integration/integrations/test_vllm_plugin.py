"""The plug-in for vLLM, with real senders and with ranks in child processes that imitate vLLM's."""

import pytest

TRAINER = """
import torch
import runtime


class Trainer:
    def __init__(self):
        self.tensors = {"weight": torch.zeros(4), "unused": torch.zeros(4)}
        self.policy = runtime.WeightSender("policy", self.tensors)
        self.poisoned = runtime.WeightSender("poisoned", {"poison": torch.zeros(4)})
        self.poisoned.publish(0)

    @runtime.rpc
    def publish(self, version, value, wait=None):
        self.tensors["weight"].fill_(value)
        return str(self.policy.publish(version, wait=wait))

    @runtime.rpc
    def put(self, step):
        runtime.DataQueue("steps").put(step)
"""
ENGINE = """
import asyncio
import os
import threading
from types import SimpleNamespace

import runtime
from runtime.integrations.vllm import VllmWeightReceiver
from tests.support.vllm_standin import AsyncLlm, InProcessLlm, Worker


class EngineDeadError(Exception):
    pass


class Manager:
    failed_proc_name = None
    manager_stopped = threading.Event()


class Client:
    resources = SimpleNamespace(engine_manager=Manager())

    def shutdown(self):
        print("the engine is shut down")
        Manager.manager_stopped.set()


class Rank:
    def __init__(self):
        self.llm = InProcessLlm(Worker(runtime.current_worker().actor_info.rank, 2))
        self.policy = VllmWeightReceiver("policy", self.llm)

    @runtime.rpc
    def generate(self):
        self.policy.update()
        step = SimpleNamespace(scheduled_new_reqs=[])
        [answer] = self.llm.collective_rpc("execute_model", [step])
        return answer, self.llm.events

    @runtime.rpc
    def update_for_item(self):
        is_first = runtime.current_worker().actor_info.rank == 0
        [step] = runtime.DataQueue("steps").get() if is_first else [4]
        try:
            return self.policy.update(min_version=step)
        except runtime.PeerLostError as error:
            return str(error)


class BlockingEngine:
    def __init__(self):
        self.policy = VllmWeightReceiver("policy", InProcessLlm(Worker(0, 1)))

    @runtime.rpc
    def generate(self, step):
        runtime.kv.put(f"asked for {step}", True)
        return self.policy.update(min_version=step)

    @runtime.rpc
    def ask_other_engine_and_die(self, step):
        self.call = runtime.RoleGroup("blocking")[0].call("generate", step)
        next(runtime.kv.watch(f"asked for {step}"))
        runtime.current_worker().exit_as_broken("it plays a trainer that dies")


class Engine:
    def __init__(self):
        self.llm = AsyncLlm(InProcessLlm(Worker(0, 1)), rank_count=1)
        self.llm.engine_core = Client()
        self.policy = VllmWeightReceiver("policy", self.llm)
        self.has_slow_request = asyncio.Event()
        self.has_next_request = asyncio.Event()

    @runtime.rpc
    async def generate(self, seed, waits_for_next=False, min_version=None):
        if self.has_slow_request.is_set():
            self.has_next_request.set()
        self.llm.llm.events.clear()
        version = await self.policy.update_async(min_version)
        if waits_for_next:
            self.has_slow_request.set()
            await self.has_next_request.wait()
            await asyncio.sleep(0.3)
        request = SimpleNamespace(sampling_params=SimpleNamespace(temperature=1, seed=seed))
        step = SimpleNamespace(scheduled_new_reqs=[request])
        [answer] = await self.llm.collective_rpc("execute_model", [step])
        return version, answer

    @runtime.rpc
    async def wait_for_slow_request(self):
        await self.has_slow_request.wait()

    @runtime.rpc
    async def wait_for_pause(self):
        while not self.llm.llm.events:
            await asyncio.sleep(0.01)

    @runtime.rpc
    async def get_pid(self):
        return os.getpid()

    @runtime.rpc
    async def update_ended_engine(self):
        async def fail(method, args):
            raise EngineDeadError

        self.llm.collective_rpc = fail
        await self.policy.update_async()

    @runtime.rpc
    async def lose_engine(self):
        Manager.failed_proc_name = "EngineCore"
        Manager.manager_stopped.set()
        await asyncio.Event().wait()
"""
ROLLOUT = """
import asyncio
import os
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

import runtime
from runtime.errors import MisuseError, PeerLostError, RuntimeFault, Timeout
from runtime.integrations.vllm import VllmWeightReceiver
from runtime.integrations.vllm.messages import RecordPause
from runtime.integrations.vllm.names import WORKER_METHOD
from tests.support.vllm_standin import AsyncLlm, InProcessLlm, Llm, Worker, serve_http


def check_updates(llm, publish):
    receiver = VllmWeightReceiver("policy", llm)
    with pytest.raises(Timeout):
        receiver.update(timeout=0.1)
    assert (receiver.version, generate(llm)) == (None, [-1, -1])

    delivery = publish(1, 10, wait="rollout")
    assert receiver.update(min_version=1) == 1
    print("delivery", delivery.result())
    assert (receiver.version, llm.label, generate(llm)) == (1, "1", [10, 10])
    assert llm.events == ["reset", "reset"]
    assert (receiver.update(timeout=0), llm.events) == (1, ["reset", "reset"])
    assert repr(receiver) == "<VllmWeightReceiver 'policy', version 1>"

    publish(1, 11).result()
    assert (receiver.newest, receiver.update(), generate(llm)) == (1, 1, [11, 11])
    with pytest.raises(Timeout):
        receiver.update(min_version=2, timeout=0.1)
    assert (receiver.version, generate(llm)) == (1, [11, 11])


def check_status():
    command = [sys.executable, "-m", "runtime", "status", os.environ["RUNTIME_JOB_ID"]]
    screen = subprocess.check_output(command, text=True)
    assert "rollout-0: version 1, lag 0" in screen, screen


def check_sleep(llm, publish):
    receiver = VllmWeightReceiver("policy", llm)
    llm.collective_rpc("sleep", [2])
    assert "has closed its receiver" in publish(1, 11, wait="rollout").result(timeout=60)
    llm.events.clear()
    assert (receiver.update(), generate(llm)) == (1, [11, 11])
    assert llm.events == ["wake weights", "reset", "wake all"]

    # A user who wakes the weights decides when the KV cache follows.
    llm.collective_rpc("sleep", [2])
    llm.collective_rpc("wake_up", [["weights"]])
    llm.events.clear()
    assert all("sleep(level=2) has discarded them" in answer for answer in generate(llm))
    assert (receiver.update(), generate(llm), llm.events) == (1, [11, 11], ["reset"])

    # After level 1 the engine still has its version, but must be woken all the same.
    llm.collective_rpc("sleep", [1])
    llm.events.clear()
    assert (receiver.update(), llm.events) == (1, ["wake weights", "reset", "wake all"])


def check_failure_in_one_rank(llm):
    receiver = VllmWeightReceiver("poisoned", llm)
    with pytest.raises(RuntimeFault, match="MemoryError: no room"):
        receiver.update()
    assert (receiver.version, llm.label) == (None, "invalid")
    assert all("must not generate" in answer for answer in generate(llm))
    assert (VllmWeightReceiver("policy", llm).update(), generate(llm)) == (1, [11, 11])


def check_async_engine(llm, publish):
    engine = AsyncLlm(llm, rank_count=2)
    receiver = VllmWeightReceiver("policy", engine)
    with pytest.raises(MisuseError, match="update_async"):
        receiver.update()
    publish(2, 20).result()
    llm.events.clear()
    assert (asyncio.run(receiver.update_async()), generate(llm)) == (2, [20, 20])
    engine.paused = True
    publish(2, 20).result()
    asyncio.run(receiver.update_async())
    one_update = ["sleep 0 wait", "pause keep", "wake scheduling"]
    assert llm.events == [*one_update, "pause keep"]

    # A receiver that has died has left the engine paused, and perhaps without its KV cache.
    llm.collective_rpc(WORKER_METHOD, [msgspec.json.encode(RecordPause(is_paused=True))])
    asyncio.run(receiver.update_async())
    assert llm.events[4:] == ["pause keep", "wake all"]

    async def overlap():
        return await asyncio.gather(*(receiver.update_async() for _ in range(100)))

    engine.paused = False
    llm.events.clear()
    assert (asyncio.run(overlap()), llm.events) == ([2] * 100, [])
    publish(2, 21).result()
    assert (asyncio.run(overlap()), llm.events) == ([2] * 100, one_update)

    data_parallel = VllmWeightReceiver("policy", AsyncLlm(llm, rank_count=4))
    with pytest.raises(MisuseError, match="data_parallel_size"):
        asyncio.run(data_parallel.update_async())


def check_engines_of_a_role(publish):
    engines = runtime.RoleGroup("engine")
    assert engines.call("generate", None).result() == [(2, 21)] * 2

    # The first request has been told version 2, and has not reached the engine yet.
    slow = engines[0].call("generate", 0, waits_for_next=True)
    engines[0].call("wait_for_slow_request").result()
    publish(2, 22).result()
    quick = engines[0].call("generate", 0)
    assert (slow.result(), quick.result()) == ((2, 21), (2, 22))

    # A request that waits for a later version does not hold up those that the trainer needs.
    early = engines[0].call("generate", 0, min_version=3)
    engines[0].call("wait_for_pause").result()
    assert engines[0].call("generate", 0).result() == (2, 22)
    publish(3, 29).result()
    assert early.result() == (3, 29)

    first_pid = engines[0].call("get_pid").result()
    assert isinstance(engines[0].call("lose_engine").exception(), PeerLostError)
    assert engines[0].call("get_pid").result() != first_pid
    assert engines[0].call("generate", 0).result() == (3, 29)
    assert isinstance(engines[1].call("update_ended_engine").exception(), PeerLostError)
    assert engines[1].call("generate", 0).result() == (3, 29)


def check_engine_with_a_worker_for_each_rank(publish):
    ranks = runtime.RoleGroup("rank")
    assert ranks.call("generate").result() == [(29, ["reset"])] * 2
    assert ranks.call("generate").result() == [(29, ["reset"])] * 2
    publish(3, 28).result()
    assert ranks.call("generate").result() == [(28, ["reset", "reset"])] * 2


def check_resume(llm, publish):
    steps = runtime.DataQueue("steps", is_master=True)
    receiver = VllmWeightReceiver("policy", llm)
    ranks = runtime.RoleGroup("rank")
    publish(4, 40).result()
    runtime.RoleGroup("trainer")[0].call("put", 4).result()
    assert receiver.update() == 4

    publish(3, 28).result()
    assert (receiver.update(min_version=5), generate(llm)) == (3, [28, 28])
    ranks.call("generate").result()
    # Only the first rank reads the undone step.
    assert all("was undone" in answer for answer in ranks.call("update_for_item").result())
    assert [answer for answer, _ in ranks.call("generate").result()] == [28, 28]


def check_wait_of_a_dead_caller():
    engine, trainer = runtime.RoleGroup("blocking")
    assert isinstance(trainer.call("ask_other_engine_and_die", 99).exception(), PeerLostError)
    assert engine.call("generate", 3).result() == 3


def check_server(llm, publish):
    url = serve_http(llm)
    publish(3, 30).result()
    llm.events.clear()
    assert VllmWeightReceiver("policy", url, pause_mode="abort").update() == 3
    assert (llm.label, generate(llm)) == ("3", [30, 30])
    assert llm.events == [
        "/sleep?level=0&mode=abort", "/pause?mode=keep&clear_cache=true", "/wake_up?tags=scheduling"
    ]
    with pytest.raises(MisuseError, match="VLLM_SERVER_DEV_MODE"):
        VllmWeightReceiver("policy", url + "/v1").update()


def check_other_engines(old_llm):
    for process in old_llm.processes:
        process.kill()
        process.join()
    for llm in (Llm("fork"), InProcessLlm(Worker(0, 1))):
        assert (VllmWeightReceiver("policy", llm).update(), generate(llm)) == (3, [30])

    llm._worker.weight_transfer_engine.weights.close()  # A process has one receiver of a name.
    asleep_from_the_start = InProcessLlm(Worker(0, 1))
    asleep_from_the_start.collective_rpc("sleep", [1])
    assert VllmWeightReceiver("policy", asleep_from_the_start).update() == 3
    assert asleep_from_the_start.events == ["wake weights", "reset", "wake all"]

    balancing = Worker(0, 1)
    balancing.vllm_config.parallel_config.enable_eplb = True
    with pytest.raises(MisuseError, match="enable_eplb"):
        VllmWeightReceiver("policy", InProcessLlm(balancing)).update()

    with pytest.raises(MisuseError, match="weight_transfer_config="):
        VllmWeightReceiver("policy", InProcessLlm(Worker(0, 1, backend="nccl"))).update()
    with pytest.raises(MisuseError, match="is no engine of vLLM"):
        VllmWeightReceiver("policy", "vllm")


def generate(llm):
    return llm.collective_rpc("execute_model", [SimpleNamespace(scheduled_new_reqs=[])])


if __name__ == "__main__":
    llm = Llm("fork", "spawn")
    publish = partial(runtime.RoleGroup("trainer")[0].call, "publish")
    check_updates(llm, publish)
    check_status()
    check_sleep(llm, publish)
    check_failure_in_one_rank(llm)
    check_async_engine(llm, publish)
    check_engines_of_a_role(publish)
    check_engine_with_a_worker_for_each_rank(publish)
    check_resume(llm, publish)
    check_wait_of_a_dead_caller()
    check_server(llm, publish)
    check_other_engines(llm)
"""


@pytest.mark.timeout(180)
def test_an_engine_answers_from_one_whole_version_or_not_at_all(write, launch):
    write("trainer.py", TRAINER)
    write("engine.py", ENGINE)
    write("rollout.py", ROLLOUT)
    write(
        "job.toml",
        """
        [roles.trainer]
        entry = "trainer:Trainer"
        driver = false
        [roles.engine]
        entry = "engine:Engine"
        total = 2
        driver = false
        restart = true
        [roles.rank]
        entry = "engine:Rank"
        total = 2
        driver = false
        [roles.blocking]
        entry = "engine:BlockingEngine"
        total = 2
        driver = false
        restart = true
        [roles.rollout]
        entry = "rollout.py"
        restart = { max = 0 }
        """,
    )
    job = launch("--preload", "torch", "--job", "job.toml")
    assert job.wait(timeout=170) == 0, job.describe()
    (delivery,) = [line for line in job.out.splitlines() if "delivery" in line]
    assert "rollout-0" in delivery
    assert "vLLM's process EngineCore has died" in job.err
    assert job.out.count("the engine is shut down") == 2
    job.assert_nothing_left()
