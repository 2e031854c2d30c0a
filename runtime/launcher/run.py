"""A launch as an object: options in; events, `stop()` and an outcome out.

It touches no signal, no terminal and no process that it has not started, so it works on any event loop in any thread.
`terminal.py` puts the command line around it, `runtime/api/run.py` the Python API.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from runtime.config import read_config
from runtime.control.failures import STOPPED
from runtime.errors import ConfigError, RuntimeFault
from runtime.launcher import per_node
from runtime.launcher.assigning import build_assignments, build_record, is_open
from runtime.launcher.dial import dial_all
from runtime.launcher.link import AgentLink, HostsFailed
from runtime.launcher.options import LaunchOptions
from runtime.launcher.prepare import build_dial_settings, choose_hosts, prepare_plan
from runtime.launcher.session import EventListener, LaunchEvent, LaunchSession
from runtime.launcher.ssh import DialSettings
from runtime.plan import unused
from runtime.plan.entries import check_entries
from runtime.plan.hostinfo import list_interfaces
from runtime.plan.hosts import HostFailure
from runtime.plan.plan import Facts, Host, Plan
from runtime.processes import spawn
from runtime.processes.disks import run_in_home, run_on_disk
from runtime.status import jobs
from runtime.status.records import JobRecord
from runtime.status.report import Outcome


def plan_launch(options: LaunchOptions, facts: Facts) -> Plan:
    """The plan of a launch whose entries are there. Raises `ConfigError`."""
    plan = prepare_plan(options, facts)
    unused.warn_of_resources(plan.job)
    return replace(plan, job=check_entries(plan.job, facts.cwd))


class Launcher:
    """One launch. `agent` gives the agent of this machine, if the job needs one. Raises `ConfigError`."""

    def __init__(
        self,
        options: LaunchOptions,
        facts: Facts,
        agent: Callable[[], spawn.LocalAgent] = spawn.start_agent,
    ) -> None:
        self.options, self._facts = options, facts
        self.config = read_config(options.config_file).louder(options.verbosity)
        unused.warn_of_settings(self.config)
        self._job_id = options.join or options.job_id or facts.job_id
        self._agent = agent
        self._files = ExitStack()
        self._links: list[AgentLink] = []
        self._dialling: asyncio.Timeout | None = None
        self._session: LaunchSession | None = None
        self._stopped: Outcome | None = None
        self.is_first = True
        """False: it has joined a job, and `stop` takes only this host out of that."""

    @property
    def job(self) -> JobRecord:
        """Where the job is, from the event "begun" on."""
        assert self._session is not None
        return self._session.job

    async def run(self, listener: EventListener) -> Outcome | None:
        """Run the job to its end; None if it is detached and goes on. Cancelling kills it.

        Raises `ConfigError` or `HostsFailed` before any worker is started.
        """
        try:
            async with asyncio.timeout(0 if self._stopped else None) as self._dialling:
                self._session = await self._connect(listener)
            return self._stopped or await self._session.run()
        except TimeoutError:
            if self._stopped is None:
                raise
            return self._stopped
        finally:
            self._dialling = None
            self.abandon()
            self._files.close()
            await asyncio.gather(*(link.close() for link in self._links))

    def stop(
        self, reason: str, code: int = STOPPED, *, force: bool = False, grace_s: float | None = None
    ) -> None:
        """Ask the workers to stop, or kill them; `run` returns in a bounded time."""
        if self._session is not None:
            self._session.stop(code, reason, force=force, grace_s=grace_s)
        elif self._stopped is None:
            self._stopped = Outcome(code, reason, self._job_id)
            if self._dialling is not None:
                self._dialling.reschedule(0)

    def abandon(self) -> None:
        """Break all links now. Each host cleans up by itself."""
        for link in self._links:
            link.kill()

    def suspend(self) -> None:
        """This process is about to be stopped: the agents are not to take its silence for its death."""
        if self._session is not None:
            self._session.tell("suspended")

    def hold(self, held: bool) -> None:
        """Of a job that is `driven`: whether it is to stay when its own drivers have returned. At first it is."""
        assert self._session is not None
        self._session.order("hold", held=held)

    async def _connect(self, listener: EventListener) -> LaunchSession:
        options = self.options
        by_hand = per_node.is_selected(options, self._facts.env)
        if by_hand or options.join is not None:
            from runtime.launcher import joining

            own = plan_launch(options, self._facts) if by_hand else None
            welcome = await joining.request_welcome(
                options, self._facts, own, listener, self._files
            )
            if welcome:
                self.is_first = False
                host = Host(self._facts.own_names[0])
                self._links = await dial_all(
                    [host], joining.build_ssh_settings(options, self._facts), self._agent
                )
                return await joining.build_session(
                    options, self._facts, welcome, own, self._links[0], listener
                )
        if options.job_id and await self._id_is_taken(by_hand):
            wished, self._job_id = self._job_id, f"{self._job_id}-{os.urandom(2).hex()}"
            if by_hand:  # the other nodes ask for the id that they were given
                raise ConfigError(
                    f"--rdzv-id {wished}: a job of this id runs already; give all nodes another one"
                )
            self.options = replace(options, job_id=self._job_id)
            await listener(
                LaunchEvent(
                    "message", f"another job has the id {wished}: this one is {self._job_id}"
                )
            )
        if options.detach:
            self._agent = partial(spawn.start_agent, stderr=await self._agent_log())
        return await self._begin(listener, by_hand)

    async def _begin(self, listener: EventListener, by_hand: bool) -> LaunchSession:
        """As the launcher of the job's first host."""
        options, chosen = self.options, None
        hosts = choose_hosts(options, self._facts)
        settings = build_dial_settings(options, hosts, self._facts, self.config)
        alone = len(hosts) == 1 and hosts[0].local and not by_hand and options.join_timeout is None
        if alone:
            plan = plan_launch(options, self._facts)
            self._links = [await AgentLink.from_local_agent(hosts[0], self._agent())]
        else:
            plan = await self._dial(hosts, settings, listener)
        if waiting := per_node.describe_missing_hosts(options, plan, self._facts.env):
            await listener(LaunchEvent("message", waiting))
        links = self._links
        if by_hand:
            from runtime.launcher.joining import choose_first_address

            chosen = await choose_first_address(links[0], options)
        elif (
            len(links) > 1
            or not links[0].local
            or (not alone and is_open(options, plan) and list_interfaces())
        ):
            from runtime.launcher.addresses import choose_addresses

            chosen = await choose_addresses(links, options.iface, options.port_range)
            if options.driven and settings.carrier == "srun":  # no sshd has seen our address
                own = tuple(address for _, address in list_interfaces())
                chosen = replace(chosen, accept_from=chosen.accept_from + own)
        assignments = build_assignments(options, plan, self.config, links, chosen, self._facts)
        return LaunchSession(
            links, assignments, build_record(links, assignments, settings, plan.launches), listener
        )

    async def _dial(
        self, hosts: Sequence[Host], settings: DialSettings, listener: EventListener
    ) -> Plan:
        """Other hosts are asked what they have before the job is planned. Those that it does not use are let go."""
        lost: list[HostFailure] = []
        if self.options.sync is not None:
            from runtime.launcher.sync import sync_directory

            try:
                await sync_directory(hosts, self.options.sync, settings)
            except HostsFailed as error:
                lost += error.failures
                hosts = [host for host in hosts if host.name not in {f.host for f in lost}]
                if not hosts or not all(failure.unreachable for failure in lost):
                    raise
        links = self._links = await dial_all(hosts, settings, self._agent, lost)
        hellos = {link.host.name: link.hello for link in links if link.hello}
        found = {name: (hello.cpu_count, hello.gpu_count) for name, hello in hellos.items()}
        masks = {name: hello.mask for name, hello in hellos.items()}
        self._facts = replace(
            self._facts, probed=found, masks=masks, lost=frozenset(f.host for f in lost)
        )
        try:
            plan = plan_launch(self.options, self._facts)
        except ConfigError as error:
            raise HostsFailed.from_failures(lost) if lost else error from None
        by_name = {link.host.name: link for link in links}
        if any(host.name not in by_name for host in plan.hosts):
            raise HostsFailed.from_failures(lost)
        for failure in lost:
            await listener(
                LaunchEvent(
                    "message",
                    f"host {failure.host} is lost, and the job starts without it: {failure.reason}",
                )
            )
        used = [by_name.pop(host.name) for host in plan.hosts]
        await asyncio.gather(*(link.close() for link in by_name.values()))
        self._links = used
        return plan

    async def _id_is_taken(self, by_hand: bool) -> bool:
        """By another launcher, which holds its lock, or by a detached job. Nodes that are started by hand cannot
        choose another id, so for them a job that cannot be asked has ended."""
        from runtime.launcher import job_client  # few launches choose their id

        with suppress(OSError, RuntimeFault):
            if (lock := await run_in_home(partial(jobs.claim_id, self._job_id))) is None:
                return True
            self._files.enter_context(lock)
            earlier = await run_on_disk(jobs.read, self._job_id)
            stage = (await job_client.query_state(earlier)).stage
            return (
                not by_hand if stage == "unknown" else stage not in ("finished", "failed", "lost")
            )
        return False

    async def _agent_log(self) -> int:
        """For the agent of a detached job, which must not hold our standard error."""
        try:
            return self._files.enter_context(
                await run_in_home(partial(jobs.open_agent_log, self._job_id))
            ).fileno()
        except OSError as error:
            raise ConfigError(
                f"--detach: nowhere to keep the job's record ({error}); set TMPDIR"
            ) from None
