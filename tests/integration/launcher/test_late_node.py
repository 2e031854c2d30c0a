"""A node that comes to the rendezvous just before its job stops."""

import asyncio
import signal

import pytest

from runtime.launcher.command_line.options import parse_options
from runtime.launcher.facts import gather_facts
from runtime.launcher.run import Launcher
from runtime.processes import spawn
from runtime.processes.ports import PortChooser

pytestmark = pytest.mark.may_block

PROGRAM = """
import os, time, runtime
worker = runtime.current_worker()
worker.should_stop
print("training", flush=True)
while not os.path.exists("saved"):
    if worker.should_stop:
        print("saving", flush=True)
    time.sleep(0.05)
"""


async def test_a_node_that_is_welcomed_just_before_a_stop_joins_the_next_job(
    write, launch, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    key = {"RUNTIME_JOB_KEY": "k"}  # Each launch has a home of its own.
    monkeypatch.setenv("RUNTIME_JOB_KEY", "k")
    write("t.py", PROGRAM)
    endpoint = f"--rdzv-endpoint=127.0.0.1:{PortChooser(None).choose()}"
    old = launch("--nnodes=1:2", endpoint, "--rdzv-conf=last_call_timeout=0", "t.py", env=key)
    old.wait_for_text("training")
    first_nodes = [old]
    agents = []

    def start_agent():
        """Stop the old job between its welcome and the start of this node's agent."""
        if not agents:
            old.signal(signal.SIGTERM)
            old.wait_for_text("saving")
        agents.append(spawn.start_agent())
        return agents[-1]

    async def replace_job_once_awaited(event):
        if event.text.startswith("waiting up to") and first_nodes == [old]:
            write("saved", "")
            assert await asyncio.to_thread(old.wait, 60) == 143
            first_nodes.append(launch("--nnodes=2", endpoint, "t.py", env=key))

    options = parse_options(["--nnodes=1:2", endpoint, "--node-rank=1", "t.py"], {})
    outcome = await Launcher(options, gather_facts(options), start_agent).run(
        replace_job_once_awaited
    )
    assert (outcome.code, len(agents)) == (0, 2), outcome
    assert first_nodes[-1].wait(60) == 0
