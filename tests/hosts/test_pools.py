"""256 episodes run against engines and tools on two hosts, which are killed, frozen and hung.

RUNTIME_TEST_FAULTS=n sets the number of faults.
"""

import os
import re

from tests.support.hosts_job import HostsJob

FAULT_COUNT = int(os.environ.get("RUNTIME_TEST_FAULTS", "10"))
PROGRAM = """
import asyncio, itertools, os, random, re, signal, subprocess, time
from collections import Counter
from pathlib import Path
import runtime

class Worker:
    def __init__(self):
        me = runtime.current_worker().actor_info
        self.name = f"{me.name}.{me.restart_count}"
        # A restart lasts until the player lets it end, so a request that waited for it would hang.
        while me.restart_count and not Path(f"may-start-{self.name}").exists():
            time.sleep(0.05)

    @runtime.rpc
    async def tell_name(self):
        return self.name

    @runtime.rpc
    async def die(self):
        os.kill(os.getpid(), signal.SIGKILL)

    @runtime.rpc
    async def freeze(self, then):
        subprocess.Popen(f"sleep 1.5; kill -{then} {os.getpid()}", shell=True)
        os.kill(os.getpid(), signal.SIGSTOP)

class Engine(Worker):
    @runtime.rpc
    async def generate(self):
        await asyncio.sleep(random.uniform(0.1, 0.4))
        return self.name

class Tool(Worker):
    @runtime.rpc
    def step(self):
        return self.name

    @runtime.rpc(kill_after=1)
    def hang(self):
        re.match("(a+)+$", "a" * 100 + "b")

FAULTS = [
    ("engine", "die"), ("tool", "hang"), ("engine", "freeze", "CONT"), ("tool", "die"),
    ("engine", "freeze", "KILL"), ("tool", "freeze", "KILL"), ("tool", "hang"),
]

async def play():
    groups = {role: runtime.RoleGroup(role) for role in ("engine", "tool")}
    for group in groups.values():
        await group.wait_ready_async()
    engines, tools = (group.options(idempotent=True, retry=3) for group in groups.values())
    killed = set()
    turn_counts = Counter()
    turns_by_worker = Counter()

    async def play_episodes(slot):
        for episode in itertools.count():
            key = (slot, episode)
            before = None
            for _ in range(8):
                engine = await engines.options(affinity=key).call_any("generate")
                tool = await tools.options(affinity=key).call_any("step")
                for old, new in zip(before or (), (engine, tool)):
                    assert old == new or old in killed, f"{key} has left {old} for {new}"
                before = (engine, tool)
                turn_counts[slot] += 1
                turns_by_worker.update(before)

    async def wait_until(condition):
        async with asyncio.timeout(90):
            while not condition():
                await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as tasks:
        episodes = [tasks.create_task(play_episodes(slot)) for slot in range(256)]
        for role, method, *args in itertools.islice(itertools.cycle(FAULTS), FAULT_COUNT):
            # One tool takes all faults of its role, and so more than a default role's restarts.
            victim = groups[role][3 if role == "tool" else random.randrange(4)]
            name = await victim.call("tell_name")
            await wait_until(lambda: turns_by_worker[name])
            if args != ["CONT"]:
                killed.add(name)
            try:
                await victim.call(method, *args)
            except runtime.PeerLostError as error:
                print(name, "was lost:", error.cause)

            before = turn_counts.copy()
            await wait_until(lambda: all(turn_counts[n] > before[n] + 1 for n in range(256)))
            Path(f"may-start-{victim.name}.{int(name.partition('.')[2]) + 1}").touch()
        for episode in episodes:
            episode.cancel()
    print(turn_counts.total(), "turns")
"""
JOB = """
[roles.player]
entry = "program:play"

[roles.engine]
entry = "program:Engine"
total = 4
driver = false
restart = true

[roles.tool]
entry = "program:Tool"
total = 4
driver = false
restart = true
"""


def test_episodes_keep_their_workers_and_wait_for_no_restart(hosts, tmp_path):
    (tmp_path / "program.py").write_text(f"FAULT_COUNT = {FAULT_COUNT}{PROGRAM}")
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "hosts").write_text("host1 slots=5\nhost2 slots=4")
    job = HostsJob(hosts, "--hostfile", "hosts", "--job", "job.toml", cwd=tmp_path)
    try:
        assert job.wait(120 + 10 * FAULT_COUNT) == 0, job.describe()
        job.assert_nothing_left()
    finally:
        job.close()
    assert re.search(r"tool-3\.0 was lost: hang\(\) ran longer .* at program\.py:\d+", job.out)
    assert "══" not in job.err
