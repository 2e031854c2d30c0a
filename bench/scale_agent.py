"""Plan a large job as the launcher does, and run the real agent of its first host.

That agent is the master. It has all its parts, except that its launcher, its transport and its own
workers are made up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from bench import scale_hosts
from bench.scale_job import RANKS_PER_HOST, ROLE, name_host, name_ip
from bench.scale_network import MadeUpNetwork
from runtime.agent import messages, process
from runtime.base.concurrency import aio
from runtime.base.messages import encode
from runtime.calls.endpoint import Endpoint
from runtime.config import read_config
from runtime.control.membership.messages import DesiredState
from runtime.launcher.assigning import build_assignments, build_record
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.connections.addresses import ChosenAddresses
from runtime.launcher.facts import gather_facts
from runtime.launcher.host_selection import choose_hosts
from runtime.launcher.prepare import build_dial_settings
from runtime.launcher.run import plan_launch
from runtime.plan.assignment import Assignment
from runtime.processes.channel import pack_message
from runtime.processes.starter import Starter
from runtime.status import jobs
from runtime.status.records import JobRecord

_CORES = 192


def plan_job(hosts: int, folder: Path) -> tuple[Assignment, JobRecord]:
    """Return the first agent's assignment, and the job's record. All files go into `folder`."""
    script = folder / "train.py"
    script.write_text("import runtime\n")
    names = [name_host(node) for node in range(hosts)]
    arguments = ["--hosts", ",".join(f"{name}:{RANKS_PER_HOST}" for name in names)]
    arguments += ["--role", ROLE, "--max-restarts", "9", "--log-dir", str(folder), str(script)]
    options = parse_options(arguments, {})
    probed = dict.fromkeys(names, (_CORES, RANKS_PER_HOST))
    facts = replace(gather_facts(options), probed=probed, masks=dict.fromkeys(names))
    config = read_config(None)
    plan = plan_launch(options, facts)

    links: list[Any] = []
    for node, host in enumerate(plan.hosts):
        hello = _make_hello(node, folder)
        links.append(SimpleNamespace(host=host, hello=hello, local=False, clock_ahead_s=0.0))
    ips = {name: name_ip(node) for node, name in enumerate(names)}
    addresses = ChosenAddresses(ips, dict.fromkeys(names, "eth0"), tuple(ips.values()))
    assignments = build_assignments(options, plan, config, links, addresses, facts)
    settings = build_dial_settings(options, choose_hosts(options, facts), facts, config)
    return assignments[0], build_record(links, assignments, settings, plan.launches)


def _make_hello(node: int, folder: Path) -> messages.Hello:
    interfaces = (("eth0", name_ip(node)),)
    hello = messages.Hello(
        name_host(node), "3.11", "2.13", "0", 0, _CORES, RANKS_PER_HOST, interfaces
    )
    hello.process = (4000 + node, 9)
    hello.job_dir = str(folder / "jobs" / str(node))
    return hello


class MadeUpLauncher:
    """Stands for the agent's `LauncherConnection`. It sends the record, and keeps warnings."""

    is_detached = False

    def __init__(self, record: JobRecord) -> None:
        self.is_listening = False
        """Whether the agent has said that the other agents can reach it."""
        self.log_lines: list[str] = []
        self._record = record
        self._commands = asyncio.Queue[messages.JobCommand]()

    def send_event(self, event: messages.AgentEvent) -> None:
        pack_message(event)  # The agent pays for this.
        if isinstance(event, messages.ListeningEvent):
            self.is_listening = True
            first_host, *other_hosts = self._record.hosts
            first_host = first_host._replace(log_dir=event.log_dir)
            record = self._record._replace(peer=event.peer, hosts=(first_host, *other_hosts))
            self._commands.put_nowait(messages.RegisterCommand(jobs.encode_record(record)))

    def send_log_line(self, line: str) -> None:
        self.log_lines.append(line)

    async def receive_command(self) -> messages.JobCommand:
        return await self._commands.get()

    def is_launcher_suspended(self) -> bool:
        return False


class MadeUpSupervisor(aio.Service):
    """Stands for the agent's `Supervisor`, and passes each encoded desired state to `apply`."""

    arena = None

    def __init__(self, apply: Callable[[dict[str, Any]], None]) -> None:
        super().__init__("supervisor")
        self._apply = apply
        self.ended = asyncio.get_running_loop().create_future()

    def apply(self, desired: DesiredState) -> None:
        self._apply(encode(desired))
        if desired.end is not None:
            self.ended.set_result(desired.end.unpack())

    def read_steps(self) -> dict[str, int]:
        return scale_hosts.read_steps(0)

    def list_workers(self) -> list[Any]:
        return scale_hosts.list_workers(0)

    def list_inspected_workers(self) -> list[Any]:
        return []

    def handle_scheduler_signal(self, number: int) -> None:
        pass


async def run_agent(
    assignment: Assignment,
    launcher: Any,
    network: MadeUpNetwork,
    supervisor: MadeUpSupervisor,
    training: scale_hosts.Training,
) -> messages.EndEvent | messages.RefusedEvent:
    """Run the agent until its job has ended, and return its final report."""
    with mock.patch.multiple(
        process,
        _make_endpoint=lambda _: Endpoint(network, role="@agent", rank=0),
        Supervisor=lambda *_, **__: supervisor,
        HostInspector=lambda endpoint, *_: scale_hosts.MadeUpInspector(endpoint, 0, training),
    ):
        return await process._Agent(assignment, launcher, Starter(), None).run_job()
