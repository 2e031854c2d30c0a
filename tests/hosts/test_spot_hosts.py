"""An RL job has its engines on spot hosts, which go without notice and come back."""

import json
import sys

from tests.support.hosts_job import HostsJob

BEATS = {
    "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "8000",
}
JOB = """
[roles.trainer]
entry = "loop:train"
resource = { accelerator = 1 }
restart = true

[roles.rollout]
entry = "loop:Rollout"
total = 3
driver = false
resource = { accelerator = 1 }
"""
PROGRAM = """
import asyncio, json, os, pathlib, torch, runtime
from contextlib import suppress

class Rollout:
    def __init__(self):
        self.model = torch.nn.Linear(1, 1)
        self.weights = runtime.WeightReceiver("policy", self.model, pause_mode="keep")

    @runtime.rpc
    async def play(self, prompt):
        version = await self.weights.update_async()
        assert self.model.weight.item() >= version
        await asyncio.sleep(0.3)
        engine = "{RUNTIME_ACTOR}.{RUNTIME_INCARNATION}".format_map(os.environ)
        return {"prompt": prompt, "engine": engine}

def train():
    model = torch.nn.Linear(1, 1)
    workers = runtime.RoleGroup("rollout")
    batches = runtime.data.rollouts(
        range(10**6), workers, "play", global_batch_size=4, max_staleness=4, prefetch=2
    )
    state = {"model": model, "data": batches, "step": 0, "trained": []}
    checkpoints = runtime.CheckpointManager("checkpoints")
    with suppress(FileNotFoundError):
        checkpoints.restore(state)
    weights = runtime.WeightSender("policy", model)

    def publish():
        torch.nn.init.constant_(model.weight, state["step"])
        weights.publish(state["step"])

    publish()
    last_step = None
    for batch in batches:
        state["step"] += 1
        state["trained"] += [result["prompt"] for result in batch]
        publish()
        checkpoints.save(state, state["step"], durable=False)
        for result in batch:
            pathlib.Path(f"attempt {os.environ['RUNTIME_INCARNATION']} {result['engine']}").touch()
        if os.path.exists("crash"):
            os.remove("crash")
            os.kill(os.getpid(), 9)
        if last_step is None and os.path.exists("finish"):
            # These steps train whatever was sent before now.
            last_step = state["step"] + 10
            pathlib.Path("so far").write_text(str(max(state["trained"])))
        if state["step"] == last_step:
            break
    pathlib.Path("trained").write_text(json.dumps(state["trained"]))
"""


def test_two_of_three_engine_hosts_go_at_once_and_one_returns(hosts, tmp_path):
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "loop.py").write_text(PROGRAM)
    line = "--job job.toml --name spot --hosts host[1-4]:1 --witness host5"
    job = HostsJob(hosts, *line.split(), "--set=roles.rollout.min_total=1", cwd=tmp_path, env=BEATS)
    options = {"cwd": tmp_path, "env": {"HOME": str(tmp_path), **BEATS}}

    def ask(*words):
        return hosts.python("host1", "-m", "runtime", *words, timeout=90, **options).stdout

    def wait_for_result(attempt, engine):
        job.wait_until((tmp_path / f"attempt {attempt} {engine}").exists, engine, 180)

    try:
        for rank in range(3):
            wait_for_result(0, f"rollout-{rank}.0")
        status = json.loads(ask("status", "spot", "--json"))
        voters = {host["host"] for host in status["hosts"] if host["voter"]}
        (spot_voter,) = voters - {"host1", "host5"}
        engines = {worker["host"]: worker["name"] for worker in status["roles"]["rollout"]}
        other_victim, survivor = sorted(engines.keys() - {spot_voter})
        hosts.kill(spot_voter)
        hosts.kill(other_victim)
        job.wait_until(lambda: "goes on with 1 of 3 workers" in job.err, "a smaller role", 120)

        status = json.loads(ask("status", "spot", "--json"))
        assert status["stage"] == "running"
        assert status["reason"].startswith("rollout goes on with 1 of 3 workers")
        waits = [worker["waits_for"] for worker in status["roles"]["rollout"]]
        assert waits.count("a host to join") == 2

        (tmp_path / "crash").touch()
        wait_for_result(1, f"{engines[survivor]}.0")

        hosts.boot(spot_voter)
        join = ["-m", "runtime", "join", "spot", "--nproc-per-node=1"]
        joined = hosts.popen(spot_voter, sys.executable, *join, **options)
        wait_for_result(1, f"{min(engines[spot_voter], engines[other_victim])}.1")
        assert "goes on with 2 of 3 workers" in job.err
        assert "goes on with 2 of 3 workers" in ask("why", "spot")
        (tmp_path / "finish").touch()
        assert job.wait(120) == 0, job.describe()
        assert joined.wait(60) == 0
    finally:
        job.close()

    trained = json.loads((tmp_path / "trained").read_text())
    assert len(trained) == len(set(trained))
    assert set(trained) >= set(range(int((tmp_path / "so far").read_text())))
