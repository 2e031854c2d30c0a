"""Runs one launch from its options to its outcome: it plans, dials, assigns, and then watches.

A `Launcher` touches no signal, no terminal, and no process that it has not started. So it works on
any event loop in any thread. `terminal.py` wraps it for the command line, and `api/start.py` for
the Python API.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from runtime.agent.messages import ResizeCommand, ResumedCommand, SuspendedCommand
from runtime.config import read_config
from runtime.control.failures import STOPPED
from runtime.errors import ConfigError, RuntimeFault
from runtime.launcher import foreign_warnings, per_node, resource_warnings
from runtime.launcher.assigning import (
    add_launch_to_record,
    build_assignments,
    build_record,
    describe_withheld_secrets,
    is_open,
)
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.connections.link import AgentLink, HostsFailed, describe_host_failures
from runtime.launcher.connections.ssh import DialSettings
from runtime.launcher.first_node import FirstNode
from runtime.launcher.host_selection import choose_hosts
from runtime.launcher.prepare import build_dial_settings, prepare_plan
from runtime.launcher.session import EventListener, LaunchEvent, LaunchSession, WaitForRoom
from runtime.plan import unused
from runtime.plan.entries import check_plan
from runtime.plan.hostinfo import list_interfaces
from runtime.plan.hosts import HostFailure
from runtime.plan.plan import Facts, Host, LaunchKind, Plan
from runtime.processes import spawn
from runtime.processes.disks import run_in_home, run_on_disk
from runtime.processes.spawn import StartAgent
from runtime.processes.stdio.ptys import TerminalSize
from runtime.status import jobs
from runtime.status.records import JobRecord
from runtime.status.report import Outcome

if TYPE_CHECKING:
    from runtime.launcher.connections.addresses import ChosenAddresses
    from runtime.launcher.joining import Welcome


def plan_launch(options: LaunchOptions, facts: Facts) -> Plan:
    """Plan a launch, and check that its scripts and modules exist. Raise `ConfigError`."""
    plan = prepare_plan(options, facts)
    gains_workers = options.driven or options.as_ray
    # Skip this warning if the job adds actors or worker groups later. They have their own restart
    # settings, which the plan does not show.
    if not gains_workers:
        unused.warn_of_hang_action(plan.job, options.on_hang)
    resource_warnings.warn_of_replaced_mask(options, plan, facts)
    foreign_warnings.warn_of_ignored_options(options)
    if options.as_deepspeed:
        foreign_warnings.refuse_unread_deepspeed_files(options, facts)
    plan = check_plan(plan, facts.cwd)
    return replace(plan, uses_runtime=plan.uses_runtime or gains_workers)


class Launcher:
    """One launch of a job, or of a host that joins a job. Creating it may raise `ConfigError`.

    `start_local_agent` is called only if the job needs an agent on this machine.
    """

    def __init__(
        self,
        options: LaunchOptions,
        facts: Facts,
        start_local_agent: StartAgent = spawn.start_agent,
    ) -> None:
        self.options = options
        has_spares = options.spares > 0 or options.step_has_spares
        config = read_config(options.config_file, has_spares=has_spares)
        self.config = config.louder(options.verbosity)
        self.is_first = True
        """This is False after joining a job. `stop` then takes only this host out of the job."""
        self.welcome: Welcome | None = None
        """The settings of the job that this host has joined."""
        self._facts = facts
        self._job_id = options.join or options.job_id or facts.job_id
        self._start_local_agent = start_local_agent
        self._wait_for_room: WaitForRoom | None = None
        self._open_files = ExitStack()
        self._links: list[AgentLink] = []
        self._setup_timeout: asyncio.Timeout | None = None
        """`stop` lets this expire, to interrupt the steps before the session."""
        self._session: LaunchSession | None = None
        self._outcome_before_session: Outcome | None = None
        """The outcome of a launch that was stopped before it had a session."""
        self._first_node = FirstNode(options, facts)

    @property
    def job(self) -> JobRecord:
        """Return the job's record. It is available from the event "begun" on."""
        assert self._session is not None
        return self._session.job

    @property
    def knows_whole_job(self) -> bool:
        """Return whether `job` is available, and is not just the part of a host that has joined."""
        return self.is_first and self._session is not None

    @property
    def has_had_rollouts(self) -> bool:
        return self._session is not None and self._session.has_had_rollouts

    @property
    def is_waiting_for_save(self) -> bool:
        return self._session is not None and self._session.is_waiting_for_save

    @property
    def shows_outcome(self) -> bool:
        """Return False if another launcher shows the job's outcome in the same output of `srun`."""
        if not self.options.slurm_step or self._session is None:
            return True
        return not self._session.has_outcome_from_other_master

    async def run(
        self, listener: EventListener, wait_for_room: WaitForRoom | None = None
    ) -> Outcome | None:
        """Run the job to its end. Return None if it is detached and goes on. Cancelling kills it.

        `ConfigError`, `HostsFailed` and `step_key.Dismissed` are raised only before any worker has
        been started.
        """
        self._wait_for_room = wait_for_room
        try:
            outcome = await self._run_session(listener)
            session = self._session
            # Try once more if the rendezvous accepted this host but the job's master did not, as
            # happens when the job is already stopping. The second try waits for the next job at
            # that rendezvous. Do not retry under `srun`. Slurm does not restart the first node's
            # task, so no new job would take the place of the one that is stopping.
            if session and session.was_turned_away and not self.options.slurm_step:
                self._session = None
                outcome = await self._run_session(listener)
            if self.is_first and session and self._first_node.may_return(session, outcome):
                self._session = None
                await self._first_node.ask_to_return(plan_launch(self.options, self._facts))
            if self._first_node.welcome_back is not None:
                outcome = await self._run_session(listener)
            return outcome
        except TimeoutError:
            if self._outcome_before_session is None:
                raise
            return self._outcome_before_session
        finally:
            self._setup_timeout = None
            self.abandon()
            await self._first_node.remove_key_files()
            self._open_files.close()
            await asyncio.gather(*(link.close() for link in self._links))

    async def _run_session(self, listener: EventListener) -> Outcome | None:
        """Set up a session and run it. Raise `TimeoutError` if `stop` interrupts the setup."""
        delay_s = 0 if self._outcome_before_session else None
        async with asyncio.timeout(delay_s) as self._setup_timeout:
            self._session = await self._set_up_session(listener)
        self._setup_timeout = None
        return self._outcome_before_session or await self._session.run(self._wait_for_room)

    def stop(
        self, reason: str, code: int = STOPPED, *, force: bool = False, grace_s: float | None = None
    ) -> None:
        """Ask the workers to stop, or kill them. `run` then returns within a bounded time."""
        if self._session is not None:
            self._session.stop(code, reason, force=force, grace_s=grace_s)
        elif self._outcome_before_session is None:
            self._outcome_before_session = Outcome(code, reason, self._job_id)
            if self._setup_timeout is not None:
                self._setup_timeout.reschedule(0)

    def abandon(self) -> None:
        """Close the links to all agents at once, without stopping the job first.

        Each host then cleans up by itself.
        """
        for link in self._links:
            link.kill()

    def suspend(self) -> None:
        """Warn the agents that this process is being suspended, and is not dead."""
        if self._session is not None:
            self._session.announce(SuspendedCommand())

    def resume(self) -> None:
        """Tell the agents that this process runs again after `suspend`."""
        if self._session is not None:
            self._session.announce(ResumedCommand())

    def resize(self, terminal_size: TerminalSize) -> None:
        """Tell the workers the new size of the terminal that shows their output."""
        self.options = replace(self.options, terminal_size=terminal_size)
        if self._session is not None:
            self._session.announce(ResizeCommand(terminal_size))

    def hold(self, held: bool) -> None:
        """Set whether a job that is driven by the launching program stays up after its driver roles
        have returned.

        By default it does.
        """
        assert self._session is not None
        self._session.hold(held)

    @property
    def _is_per_node(self) -> bool:
        return self._facts.launch_kind is LaunchKind.PER_NODE

    async def _set_up_session(self, listener: EventListener) -> LaunchSession:
        """Join an existing job or prepare a new one, up to the point where agents get the job."""
        if self._is_per_node and self.options.iface:
            from runtime.launcher.connections.addresses import resolve_own_names

            self.options = replace(self.options, iface=await resolve_own_names(self.options.iface))
        if self._facts.launch_kind in (LaunchKind.PER_NODE, LaunchKind.JOINING):
            session = await self._join_job(listener)
            if session is not None:
                return session
        self._facts = await self._first_node.store_key_files()
        if self.options.job_id:
            is_id_shared = self._is_per_node and not self.options.slurm_step
            await self._claim_job_id(listener, is_id_shared)
        if self.options.detach:
            # The agent outlives us, so it must not hold our standard error open.
            log_fd = await self._open_agent_log()
            self._start_local_agent = partial(spawn.start_agent, stderr=log_fd)
        return await self._start_job(listener)

    async def _join_job(self, listener: EventListener) -> LaunchSession | None:
        """Return the session of a joining host, or None if this node must start the job itself."""
        from runtime.launcher import joining
        from runtime.launcher.connections.dial import dial_all

        options = self.options
        facts = self._facts
        plan = plan_launch(options, facts) if self._is_per_node else None
        welcome = self._first_node.welcome_back or await joining.request_welcome(
            options, facts, plan, listener, self._open_files
        )
        self.is_first = welcome is None
        self.welcome = welcome
        if welcome is None:
            return None
        if self._is_per_node:
            options = await joining.adopt_role(options, welcome, listener)
        if options.role != self.options.role:
            plan = plan_launch(options, facts)
        # Close the links of an earlier session, if this launcher has had one.
        await asyncio.gather(*(link.close() for link in self._links))
        settings = joining.build_ssh_settings(options, facts)
        self._links = await dial_all([Host(facts.own_names[0])], settings, self._start_local_agent)
        return await joining.build_session(options, facts, welcome, plan, self._links[0], listener)

    async def _start_job(self, listener: EventListener) -> LaunchSession:
        """Return the session of a new job, with a link to each of its hosts."""
        options = self.options
        hosts = choose_hosts(options, self._facts)
        settings = build_dial_settings(options, hosts, self._facts, self.config)
        expects_others = self._is_per_node or options.join_timeout is not None
        is_alone = len(hosts) == 1 and hosts[0].local and not expects_others
        if is_alone:
            # Skip the handshake. It tells nothing new about this machine, and would make us wait
            # for the agent's interpreter to start.
            plan = plan_launch(options, self._facts)
            self._links = [await AgentLink.from_local_agent(hosts[0], self._start_local_agent())]
        else:
            plan = await self._dial_and_plan(hosts, settings, listener)

        missing_hosts = per_node.describe_missing_hosts(options, plan, self._facts)
        if missing_hosts:
            await listener(LaunchEvent("message", missing_hosts))
        links = self._links
        addresses = None
        if not is_alone:
            addresses = await self._choose_addresses(plan, settings)
        for warning in addresses.warnings if addresses else ():
            await listener(LaunchEvent("message", warning))
        assignments = build_assignments(options, plan, self.config, links, addresses, self._facts)
        record = build_record(links, assignments, settings, plan.launches)
        record = add_launch_to_record(record, options, self._facts)
        on_invitation = partial(self._accept_invitation, plan)
        listener = partial(self._first_node.pass_on_event, listener)
        return LaunchSession(links, assignments, record, listener, on_invitation)

    async def _accept_invitation(self, plan: Plan, endpoint: tuple[str, int]) -> None:
        """Give up this node's own job, which has not begun, if the inviting job lets it in."""
        await self._first_node.accept_invitation(plan, endpoint)
        welcome = self._first_node.welcome_back
        if welcome is not None and self._session is not None:
            reason = f"given up for the running job {welcome.common.job_id}"
            self._session.stop(STOPPED, reason, force=True)
            self._session = None

    async def _choose_addresses(self, plan: Plan, settings: DialSettings) -> ChosenAddresses | None:
        """Return the hosts' addresses, or None if the job needs no network."""
        options = self.options
        links = self._links
        if self._is_per_node:
            from runtime.launcher.joining import choose_first_address

            return await choose_first_address(links[0], options, plan.begin.settings)

        is_only_local = len(links) == 1 and links[0].local
        if is_only_local and not (is_open(options, plan) and list_interfaces()):
            return None
        from runtime.launcher.connections.addresses import choose_addresses

        addresses = await choose_addresses(links, options.iface, options.port_range)
        if options.driven and settings.carrier == "srun":
            # Let the hosts accept connections from this machine, since this program will call the
            # workers. With ssh, the hosts learn our address from sshd, but with srun they do not.
            own_addresses = tuple(address for _, address in list_interfaces())
            return replace(addresses, accept_from=addresses.accept_from + own_addresses)
        return addresses

    async def _dial_and_plan(
        self, hosts: Sequence[Host], settings: DialSettings, listener: EventListener
    ) -> Plan:
        """Dial the hosts, plan with what they have, and keep only the links that the plan uses."""
        # Import this late, since a job on this machine alone usually does not need it.
        from runtime.launcher.connections.dial import dial_all

        unreachable: list[HostFailure] = []
        if self.options.sync is not None:
            hosts = await _sync_files(hosts, self.options.sync, settings, unreachable)
        self._links = await dial_all(hosts, settings, self._start_local_agent, unreachable)
        self._facts = _add_handshake_results_to_facts(self._facts, self._links, unreachable)

        try:
            plan = plan_launch(self.options, self._facts)
        except ConfigError as error:
            # If some hosts are unreachable, report them instead. They are the likely reason why
            # planning has failed.
            if unreachable:
                raise HostsFailed.from_failures(unreachable) from None
            raise error from None
        unused_links = {link.host.name: link for link in self._links}
        if any(host.name not in unused_links for host in plan.hosts):
            raise HostsFailed.from_failures(unreachable)

        for text in describe_host_failures(unreachable, " is lost, and the job starts without it"):
            await listener(LaunchEvent("message", text))
        used_links = [unused_links.pop(host.name) for host in plan.hosts]
        await asyncio.gather(*(link.close() for link in unused_links.values()))
        self._links = used_links

        # Only ssh needs the notice about withheld secrets, since srun passes on the whole
        # environment.
        if settings.carrier == "ssh" and not all(link.local for link in used_links):
            withheld_secrets = describe_withheld_secrets(plan.job, self._facts.env)
            if withheld_secrets:
                await listener(LaunchEvent("message", withheld_secrets))
        return plan

    async def _claim_job_id(self, listener: EventListener, is_id_shared: bool) -> None:
        """Lock the id that the user has chosen. If another job has it, add a random suffix.

        `is_id_shared` says that other nodes ask for the job by this id.
        """
        if not await self._is_job_id_taken(is_id_shared):
            return
        taken_id = self._job_id
        # We cannot change the id, since the other nodes would go on asking for the old one.
        if is_id_shared:
            raise ConfigError(
                f"--rdzv-id {taken_id}: a job of this id runs already; give all nodes another one"
            )
        self._job_id = f"{taken_id}-{os.urandom(2).hex()}"
        self.options = replace(self.options, job_id=self._job_id)
        text = f"another job has the id {taken_id}: this one is {self._job_id}"
        await listener(LaunchEvent("message", text))

    async def _is_job_id_taken(self, is_id_shared: bool) -> bool:
        """Try to lock the id. Return whether another launcher or a detached job has it."""
        # Import this late, since few launches choose their id.
        from runtime.launcher.admin import job_client

        with suppress(OSError, RuntimeFault):
            lock = await run_in_home(partial(jobs.claim_id, self._job_id))
            if lock is None:
                return True
            self._open_files.enter_context(lock)
            earlier_job = await run_on_disk(jobs.read, self._job_id)
            if is_id_shared and not earlier_job.detached:
                # We got the lock, so the earlier job's first launcher is gone, and the id counts as
                # free. If that job still runs on other nodes, it will invite this node to rejoin.
                return False
            state = await job_client.query_state(earlier_job)
            if state.stage == "unknown":
                # A per-node launch cannot choose another id, so it assumes that the job has ended.
                return not is_id_shared
            return state.stage not in ("finished", "failed", "lost")
        return False

    async def _open_agent_log(self) -> int:
        """Open the file for a detached agent's standard error, and return its descriptor."""
        try:
            log_file = await run_in_home(partial(jobs.open_agent_log, self._job_id))
        except OSError as error:
            raise ConfigError(
                f"--detach: nowhere to keep the job's record ({error}); set TMPDIR"
            ) from None
        return self._open_files.enter_context(log_file).fileno()


async def _sync_files(
    hosts: Sequence[Host], directory: str, settings: DialSettings, unreachable: list[HostFailure]
) -> Sequence[Host]:
    """Copy `directory` to the hosts. Return those that got it, and add the rest to `unreachable`.

    Raise `HostsFailed` if no host is left, or if a host was reached but did not take the files.
    """
    from runtime.launcher.connections.sync import sync_directory

    try:
        await sync_directory(hosts, directory, settings)
    except HostsFailed as error:
        failed_names = {failure.host for failure in error.failures}
        hosts = [host for host in hosts if host.name not in failed_names]
        if not hosts or not all(failure.unreachable for failure in error.failures):
            raise
        unreachable += error.failures
    return hosts


def _add_handshake_results_to_facts(
    facts: Facts, links: Sequence[AgentLink], unreachable: Sequence[HostFailure]
) -> Facts:
    """Return `facts`, extended by what each host has reported in its handshake, and by the hosts
    that could not be reached.
    """
    hellos = {link.host.name: link.hello for link in links if link.hello}
    return replace(
        facts,
        probed={name: (hello.cpu_count, hello.gpu_count) for name, hello in hellos.items()},
        masks={name: hello.mask for name, hello in hellos.items()},
        lost=frozenset(failure.host for failure in unreachable),
    )
