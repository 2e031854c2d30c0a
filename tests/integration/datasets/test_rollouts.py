"""`runtime.data.rollouts` in a single controller, in a gang, and under torchrun."""

import re
from textwrap import dedent

import pytest

from tests.support.programs import FORKING_TORCHRUN

pytestmark = pytest.mark.timeout(180)

HEAD = """
import asyncio, json, os, pathlib, subprocess, sys, time
from pytest import raises

import runtime
from runtime import MisuseError, RoleGroup, rpc
from runtime.data import rollouts
from runtime.datasets.rollouts import calls as prompt_calls
from runtime.datasets.rollouts import retries

def flatten(batches):
    return [result for batch in batches for result in batch]

async def until(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.02)

class Agent:
    version = None

    @rpc
    def load_weights(self, state_dict, version):
        self.version = version

    @rpc
    async def echo(self, prompt):
        return prompt

    @rpc
    async def play(self, prompt):
        version = self.version
        await asyncio.sleep(0.1 if prompt % 10 == 3 else 0)
        return None if prompt % 3 == 1 else (prompt, version)

    @rpc
    async def picky(self, prompt):
        if prompt == 5:
            raise ValueError("too long")
        if prompt == 8:
            await until("resume")
        return prompt

    @rpc
    async def broken(self, prompt):
        return undefined

    @rpc
    async def forgetful(self, prompt):
        pass

    @rpc
    async def outage(self, prompt):
        if prompt == 3 and not os.path.exists("down"):
            pathlib.Path("down").touch()
        if os.path.exists("down") and os.path.getsize("down") < 40:
            with open("down", "a") as file:
                file.write("x")
            raise ConnectionRefusedError("the engine is down")
        return prompt

    @rpc
    async def held(self, prompt):
        if prompt == 2:
            await until("go")
        return None if prompt == 0 else prompt

    @rpc
    async def slow(self, prompt):
        await asyncio.sleep(1.5 * prompt)
        return prompt

    @rpc
    def queued(self, prompt):
        if prompt[0] >= 2:
            asyncio.run(until("first batch"))
        return prompt[0]

    @rpc
    async def stored(self, prompt):
        return os.getpid(), runtime.put(prompt)
"""


def make_program(text):
    return HEAD + dedent(text)


def test_a_single_controller(write, shell):
    write("numbers.jsonl", "".join(f'{{"n": {number}}}\n' for number in range(20)))
    program = """
    group = runtime.WorkerGroup(runtime.VirtualCluster([2]), runtime.WorkerBuilder(Agent))
    workers = group.workers
    retries.PAUSE_S = 0.01

    # No result is too old, and a healthy loop that filters is quiet.
    for max_staleness, prefetch in [(0, 0), (2, 2), (3, 1)]:
        batches = rollouts(
            range(30), workers, "play", global_batch_size=4,
            max_staleness=max_staleness, prefetch=prefetch,
        )
        prompts = []
        workers.broadcast({}, version=0).result()
        for step, batch in enumerate(batches):
            assert all(step - version <= max_staleness for _, version in batch)
            prompts += [prompt for prompt, _ in batch]
            workers.broadcast({}, version=step + 1).result()
        if prefetch < max_staleness:
            prompts.sort()
        assert prompts == [prompt for prompt in range(30) if prompt % 3 != 1]
    with raises(MisuseError, match="has ended: give epochs="):
        list(batches)

    # Each kind of dataset has the order of a loader, also with a resume after each batch.
    runtime.DatasetRegistry().register("numbers", "numbers.jsonl", "jsonl", shuffle=True)
    mapped = runtime.ShardedDataset("numbers").map(lambda row: row["n"])
    blend = runtime.data.blend(["numbers", range(9)], weights=[2, 1], shuffle=True)
    for dataset in [range(20), "numbers", mapped, blend]:
        order = {"shuffle": True} if isinstance(dataset, range) else {}
        results = []
        state = None
        for size in [3, 7] * 9:
            batches = rollouts(
                dataset, workers, "echo", global_batch_size=size, max_staleness=1, epochs=2, **order
            )
            if state:
                batches.load_state_dict(json.loads(state))
            results += next(iter(batches), [])
            state = json.dumps(batches.state_dict())
        plain = mapped if dataset is mapped else runtime.ShardedDataset(dataset, **order)
        assert results == [*plain, *plain]

    # A stored state of format 1 still opens, also within a loop. Others are refused.
    batches = rollouts(range(8), workers, "echo", global_batch_size=2, max_staleness=1)
    stored = {
        "format": 1, "mode": "rollouts", "samples": 8, "seed": None,
        "content": batches.state_dict()["content"],
        "position": 6, "owed": [1, 4], "repeated": 3, "filtered": 1, "skipped": 0,
    }
    loop = iter(batches)
    assert next(loop) == [0, 1]
    batches.load_state_dict(stored)
    assert batches.state_dict() == stored
    assert list(loop) == [[1, 4], [6, 7]]
    loader = runtime.data.loader(range(8))
    for owner, state, message in [
        (batches, stored | {"format": 3}, "has format 3"),
        (batches, stored | {"samples": 9}, "saved with samples 9"),
        (batches, loader.state_dict(), "not the state_dict"),
        (loader, stored, "mode 'rollouts'"),
    ]:
        with raises(MisuseError, match=message):
            owner.load_state_dict(state)

    for dataset, given, options, message in [
        (range(8), group, {}, "group.workers"),
        (range(8), workers, {"prefetch": 1}, "older than max_staleness=0"),
        (mapped, workers, {"shuffle": True}, "go to ShardedDataset"),
        (mapped.filter(bool), workers, {}, "let the handler return None"),
    ]:
        with raises(MisuseError, match=message):
            rollouts(dataset, given, "echo", global_batch_size=2, **options)
    with raises(TypeError, match="no len"):
        len(batches)
    with raises(runtime.NotExposedError, match="did you mean 'echo'"):
        list(rollouts(range(8), workers, "ecko", global_batch_size=2))

    # Prompts that fill the send window hold up no batch that is complete.
    long_prompts = [bytes([number]) * (6 << 20) for number in range(12)]
    results = []
    for batch in rollouts(long_prompts, workers, "queued", global_batch_size=2, max_staleness=5):
        pathlib.Path("first batch").touch()
        results += batch
    assert results == list(range(12))

    print("FAULTS", flush=True)
    assert flatten(rollouts(range(4), workers, "outage", global_batch_size=1)) == [0, 1, 2, 3]
    with raises(TypeError, match="version"):
        list(rollouts(range(8), workers, "load_weights", global_batch_size=2))
    batches = rollouts(range(200), workers, "forgetful", global_batch_size=4)
    with raises(MisuseError, match="None for every prompt"):
        list(batches)
    assert batches.state_dict()["position"] == 0

    print("SKIPS", flush=True)
    assert flatten(rollouts(range(4, 7), workers, "picky", global_batch_size=3)) == [4, 6]
    """
    write("program.py", make_program(program))
    healthy, faults, skips = re.split("FAULTS|SKIPS", shell("python program.py"))
    assert [line for line in healthy.splitlines() if not line.startswith("runtime: ")] == []
    assert faults.count('raise ConnectionRefusedError("the engine is down")') == 1
    assert faults.count("Agent.outage() fails for every prompt. The loop waits") == 1
    assert "is skipped" not in faults
    assert skips.count("picky() have skipped 1 prompt") == 1


def test_ranks_loop_in_a_sync_handler_unless_call_any_has_started_it(write, shell):
    program = """
    class Evaluator:
        @rpc
        def evaluate(self):
            return list(rollouts(range(4), RoleGroup("agent"), "echo", global_batch_size=2))

    job = runtime.JobBuilder().role("agent").run(Agent).role("evaluator").run(Evaluator).total(2)
    with runtime.start(job.build(), preload="torch,pytest") as run:
        evaluators = run.group("evaluator")
        assert evaluators.call("evaluate").result() == [[[0, 1], [2, 3]]] * 2
        with raises(runtime.MisuseError, match="call_any has sent evaluate.* to this worker alone"):
            evaluators.call_any("evaluate").result()
    """
    write("program.py", make_program(program))
    shell("python program.py")


JOB = """
if __name__ == "__main__":
    job = runtime.JobBuilder().role("trainer").run(train).total(int(sys.argv[1]))
    job.role("agent").run(Agent).total(2).restart().not_driver()
    sys.exit(job.build().submit(preload="torch,pytest"))
"""


def test_a_gang(write, shell):
    program = """
    from runtime.datasets.rollouts import ranks

    def train():
        retries.PAUSE_S = 0.01
        worker = runtime.current_worker()
        rank = worker.actor_info.rank
        agents = RoleGroup("agent")

        # An evaluation inside the loop, a `break`, and a rest of fewer prompts than ranks.
        batches = rollouts(range(11), agents, "echo", global_batch_size=3, max_staleness=1)
        worker.report(7, loss=0.5)
        for batch in batches:
            [results] = rollouts(["a", "b"], agents, "echo", global_batch_size=2)
            assert (batch, results) == ([0, 1, 2], ["a", "b"])
            assert batches.state_dict()["position"] == 3
            break
        assert list(batches) == [[3, 4, 5], [6, 7, 8, 9, 10]]
        assert worker.progress[:2] == (7, {"loss": 0.5})

        # Nobody warns while the first rank waits for a slow episode.
        loop = iter(rollouts(range(2), agents, "slow", global_batch_size=1))
        assert next(loop) == [0]
        ranks._PING_INTERVAL_S = 0.5
        assert next(loop) == [1]

        # `status` shows a loop that is stuck.
        if rank == 1:
            command = [sys.executable, "-m", "runtime", "status", worker.job_info.job_id]
            watcher = subprocess.Popen(["bash", "-c", '''
                until "$@" > status.txt && grep -q 'held.*: 1 in' status.txt; do sleep 1; done
                touch go
            ''', "-", *command])
        assert list(rollouts(range(4), agents, "held", global_batch_size=3)) == [[1, 2, 3]]
        if rank == 1:
            watcher.wait()
        runtime.barrier("healthy")
        print("FAULTS", file=sys.stderr, flush=True)

        with raises(MisuseError, match=r"global_batch_size 3 .trainer-2 has 4"):
            list(rollouts(range(9), agents, "echo", global_batch_size=3 + (rank == 2)))
        with raises(MisuseError, match="trainer-0 asks for rollouts with method 'agent.play"):
            list(rollouts(range(9), agents, "echo" if rank else "play", global_batch_size=3))
        with raises(runtime.errors.ArgumentError, match="its signature is"):
            list(rollouts(range(9), agents, "load_weights", global_batch_size=3))
        with raises(NameError, match="undefined"):
            list(rollouts(range(9), agents, "broken", global_batch_size=3))

        [batch] = rollouts(range(3), agents, "play", global_batch_size=3)
        assert len(batch[rank::3]) == (rank < 2)

        # A worker dies with the values of results that are not handed out yet.
        values = []
        for batch in rollouts(range(12), agents, "stored", global_batch_size=4, max_staleness=2):
            is_first = not values
            values += [value.result() for _, value in batch]
            runtime.barrier("read")
            if is_first and rank == 0:
                agents.call("echo", 0).result()
                os.kill(batch[0][0], 9)
                agents.options(retry=1, idempotent=True).call("echo", 0).result()
        assert values == list(range(12))

        if rank == 0:
            with raises(runtime.PeerLostError, match="exit 0, but trainer-0 waits for it in the"):
                list(rollouts(range(9), agents, "echo", global_batch_size=3))
    """
    write("program.py", make_program(program) + JOB)
    output = shell("python program.py 3")
    healthy = output.partition("FAULTS")[0]
    assert re.findall(r"warning .*", healthy) == []
    assert output.count("NameError: name 'undefined' is not defined (raised in agent-") == 2
    assert re.search(r"(?m)^\[trainer 0\] +return undefined$", output)  # a traceback, line by line
    status = " ".join(shell("cat status.txt").split())
    assert re.search(r"trainer-0: held\(\): 1 in flight, the oldest for .* \(position 2\)", status)


def test_a_resume_on_other_ranks_keeps_the_prompts_that_are_overtaken_or_put_off(write, shell):
    program = """
    def train():
        retries.PAUSE_S = 0.01
        batches = rollouts(
            range(10**6), RoleGroup("agent"), "picky",
            global_batch_size=3, max_staleness=10**6, prefetch=1,
        )
        state = {"data": batches, "trained": [], "step": 0}
        checkpoints = runtime.CheckpointManager("checkpoints")
        is_resumed = os.path.exists("resume")
        if is_resumed:
            checkpoints.restore(state)
        for batch in batches:
            state["trained"] += batch
            state["step"] += 1
            if not is_resumed and batches.state_dict()["owed"].count(5) == 2:
                checkpoints.save(state, state["step"])
                checkpoints.wait_sync()
                return
            if 8 in batch:
                break
        position = batches.state_dict()
        assert position["owed"].count(5) == 2
        assert sorted([*state["trained"], *set(position["owed"])]) == [*range(position["position"])]
    """
    write("program.py", make_program(program) + JOB)
    first = shell("python program.py 2")
    assert "the prompt 5 (position 5 of epoch 0) is deferred" in first
    second = shell("touch resume; python program.py 1")
    assert "the prompt 5 " not in second


def test_only_the_prompt_that_is_at_fault_is_skipped_when_tools_fail(write, launch):
    # The tool restarts often, so its module imports little.
    services = """
    import os, socket, time, urllib.request

    import runtime
    from runtime import RoleGroup, rpc

    class Tool:
        def __init__(self):
            while os.path.exists("stay down"):
                time.sleep(0.02)

        @rpc
        def step(self, prompt):
            if prompt == "killer":
                os.kill(os.getpid(), 9)
            if prompt == "leave":
                os._exit(0)

        @rpc
        def store(self):
            return [runtime.put(0)]

    class ToolUser:
        tries = 0

        @rpc
        async def play(self, prompt):
            if prompt == "plain":
                return prompt
            tools = RoleGroup("tool")
            await tools.wait_ready_async()
            await tools.call_any("step", "")  # A tool earns its restarts back by an answer.
            await tools.call_any("step", prompt)
            return prompt

        @rpc
        async def wait_out(self, prompt):
            self.tries += prompt != "plain"
            if prompt == "plain" or self.tries % 12 == 0:
                return prompt
            if prompt == "restarting":
                await RoleGroup("tool").options(timeout=0.01).call_any("step", prompt)
            with socket.socket() as deaf:
                deaf.bind(("127.0.0.1", 0))
                opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                opener.open("http://%s:%d" % deaf.getsockname())

        @rpc
        async def gone(self, prompt):
            return prompt if prompt == "plain" else await RoleGroup("tool").call("step", prompt)

        @rpc
        async def echo(self, prompt):
            return prompt
    """
    program = """
    def play(method, prompt):
        agents = RoleGroup("agent")
        return flatten(rollouts(["plain", prompt], agents, method, global_batch_size=2))

    def train():
        retries.PAUSE_S = 0.01
        [tool] = RoleGroup("tool")
        stored = tool.call("store").result()
        assert play("play", "killer") == ["plain"]
        assert play("echo", stored) == ["plain"]  # Its value has died with the tool.
        assert play("wait_out", "refused") == ["plain", "refused"]

        tool.call("step", "").result()
        pathlib.Path("stay down").touch()
        tool.call("step", "killer").exception()
        assert play("wait_out", "restarting") == ["plain", "restarting"]
        os.remove("stay down")

        tool.call("step", "leave").exception()
        prompt_calls._MAX_UNREACHABLE_S = 1
        with raises(runtime.CallGroupError, match="so a resume continues"):
            play("gone", "needs the tool")
        print("ok", flush=True)
        os.kill(os.getpid(), 9)
    """
    write("services.py", dedent(services))
    write("program.py", make_program(program))
    roles = '[roles.trainer]\nentry = "program:train"\nrestart = { policy = "never" }\n'
    roles += '[roles.agent]\nentry = "services:ToolUser"\ndriver = false\nrestart = true\n'
    roles += '[roles.tool]\nentry = "services:Tool"\ndriver = false\nrestart = true\n'
    job = launch("--job", write("job.toml", roles))
    assert job.wait(120) != 0
    assert "ok" in job.out, job.describe()
    assert len(re.findall(r"(?m)^\[trainer 0\].*cannot reach a server", job.err)) == 3
    skips = re.findall(r"runtime: the rollouts of (\w+)\(\) have skipped 1 prompt", job.err)
    assert skips == ["play", "echo"]


def test_under_torchrun_the_workers_are_all_ranks_or_some(write, shell):
    program = """
    rank = runtime.init().actor_info.rank

    @rpc
    def double(prompt):
        return 2 * prompt

    ranks = RoleGroup("default")
    runtime.barrier("exported")
    assert list(rollouts(range(6), ranks, double, global_batch_size=3)) == [[0, 2, 4], [6, 8, 10]]
    if rank == 0:
        with raises(MisuseError, match="default-0 is one of the workers"):
            rollouts(range(4), ranks[:1], double, global_batch_size=2)
    else:
        assert list(rollouts(range(4), ranks[:1], double, global_batch_size=2)) == [[0, 2], [4, 6]]
    runtime.barrier("done")
    print("ok", flush=True)
    """
    write("program.py", make_program(program))
    output = shell(f"{FORKING_TORCHRUN} --standalone --nproc-per-node 3 program.py")
    assert output.count("ok") == 3


def test_a_first_rank_that_restarts_alone_fails_the_others(write, launch):
    program = """
    from runtime.datasets.rollouts import ranks

    class DeadlyPrompts(list):
        def __getitem__(self, index):
            time.sleep(0.2)  # The other rank learns that its request has arrived.
            os.kill(os.getpid(), 9)

    def train():
        ranks._PING_INTERVAL_S = 0.5
        list(rollouts(DeadlyPrompts(range(4)), RoleGroup("agent"), "echo", global_batch_size=2))
    """
    write("program.py", HEAD + dedent(program))
    roles = '[roles.trainer]\nentry = "program:train"\ntotal = 2\nrestart = true\n'
    roles += '[roles.agent]\nentry = "program:Agent"\ndriver = false\n'
    job = launch("--preload", "torch,pytest", "--job", write("job.toml", roles))
    assert job.wait(120) != 0
    assert "the loop over rollouts of agent.echo()" in " ".join(job.err.split()), job.describe()
