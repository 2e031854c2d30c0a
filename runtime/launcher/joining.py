"""Makes this machine a host of an existing job: for `peer-runtime join`, and in a per-node launch.

The launcher asks one of the job's agents for a *welcome*, at the admin endpoint or at the
rendezvous (`agent/rendezvous.py`). From the welcome it builds the assignment of a local agent.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from runtime.agent import handshake, rendezvous
from runtime.agent.applicants import Applicant, list_programs
from runtime.agent.messages import GreetCommand, Hello
from runtime.base.messages import decode
from runtime.base.version import VERSION, describe_mismatch
from runtime.control.failures import HOST_LOST
from runtime.diagnosis.escaping import escape_for_terminal
from runtime.errors import ConfigError, MisuseError, RendezvousError, RuntimeFault
from runtime.launcher import per_node, slurm_step, step_key
from runtime.launcher.admin import job_client
from runtime.launcher.admin.admin_client import connect_admin
from runtime.launcher.admin.host_search import find_admin_host
from runtime.launcher.assigning import build_assignments, build_record
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.connections.addresses import (
    ChosenAddresses,
    choose_addresses,
    find_candidates,
    list_candidates,
    resolve_name,
)
from runtime.launcher.connections.link import AgentLink, HostsFailed
from runtime.launcher.connections.remote_shell import build_remote_shell
from runtime.launcher.connections.ssh import DialSettings, select_forwarded_env
from runtime.launcher.exported import VariableKind, select_variables
from runtime.launcher.host_selection import count_workers_on
from runtime.launcher.prepare import build_node
from runtime.launcher.session import EventListener, LaunchEvent, LaunchSession
from runtime.plan.assignment import Assignment, needs_launch_folder
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.entries import check_entries
from runtime.plan.hostinfo import drop_absent_interfaces, find_source_address
from runtime.plan.hosts import is_local, parse_hosts
from runtime.plan.job_key import get_given_key
from runtime.plan.job_setup import HostDescription, JobSettings
from runtime.plan.plan import Facts, Plan
from runtime.plan.planning import compute_capacities
from runtime.processes import spawn
from runtime.processes.ports import is_free
from runtime.status import jobs
from runtime.status.messages import WelcomeAnswer, WelcomeRequest
from runtime.status.records import JobHost, JobRecord

_RETRY_INTERVAL_S = 0.5
_FIRST_WAITING_NOTICE_S = 2.0
"""After this time, the user is told that we wait for the first node."""
_WAITING_NOTICE_INTERVAL_S = 30.0
_RESOLVE_TIMEOUT_S = 5.0
_CONNECT_TIMEOUT_S = 10.0
_INVITATION_TIMEOUT_S = 15.0
"""The time in which a job that has lost its first node elects a master, and that one invites it."""
_FIRST_LAUNCHER_EXIT_S = 1.0
"""The time from the rendezvous's end until the first launcher has shown the job's outcome."""


class Welcome(NamedTuple):
    """The settings that a joining host receives from the job's first host."""

    common: Assignment
    """The first host's assignment, with those fields that are the same for all hosts."""
    slots: int | None


class _RendezvousTimeout(RendezvousError):
    """The first node has not appeared at the rendezvous in time."""

    code = HOST_LOST


# Getting the welcome, which has the settings for joining a job


async def request_welcome(
    options: LaunchOptions,
    facts: Facts,
    plan: Plan | None,
    listener: EventListener,
    locks: ExitStack,
) -> Welcome | None:
    """Ask the job to let this host in. Raise `RuntimeFault`.

    `plan` is this node's own plan in a per-node launch. Return None if this node turns out to be
    the first one, which it stays until `locks` is closed.
    """
    answer: WelcomeAnswer | None
    if options.join is not None and options.rdzv_endpoint is None:
        answer = await _ask_admin_endpoint(options, facts)
    else:
        applicant = _describe_node(options, facts, plan)
        answer = await _ask_rendezvous(options, facts, applicant, listener, locks)
    if answer is None:
        return None
    return _open_welcome(answer)


async def follow_invitation(
    options: LaunchOptions, facts: Facts, plan: Plan, endpoint: tuple[str, int]
) -> Welcome:
    """Ask the job that has invited this node to let it in. Raise `OSError` or `RuntimeFault`."""
    applicant = _describe_node(options, facts, plan)
    answer = await rendezvous.request_welcome(
        endpoint, applicant, facts.job_key, options.port_range
    )
    welcome = _open_welcome(decode(answer, WelcomeAnswer))
    # Serve the rendezvous on this node again, since the other nodes still look for the job at its
    # endpoint.
    return welcome._replace(common=replace(welcome.common, endpoint=per_node.get_endpoint(options)))


async def ask_to_return(options: LaunchOptions, facts: Facts, plan: Plan) -> Welcome | None:
    """Wait for the job that has lost this first node to invite it. Return None if it does not."""
    _, port = per_node.get_endpoint(options)
    try:
        endpoint = await rendezvous.wait_for_invitation(port, facts.job_key, _INVITATION_TIMEOUT_S)
        return await follow_invitation(options, facts, plan, endpoint)
    except (OSError, RuntimeFault):
        return None


def _describe_node(options: LaunchOptions, facts: Facts, plan: Plan | None) -> Applicant:
    # Under `srun`, do not ask for the job by its id. The first node may have changed the id because
    # it was taken, and the key tells jobs apart anyway.
    job_id = None if options.slurm_step else options.join or options.job_id
    has_default_key = not options.slurm_step and not get_given_key(facts.env)
    programs = list_programs(plan.job) if plan else {}
    return Applicant(facts.own_names[0], programs, job_id, has_default_key)


def _open_welcome(answer: WelcomeAnswer) -> Welcome:
    """Unpack an agent's answer. Raise `RuntimeFault` if this host cannot join its job."""
    if not answer.hello:
        raise ConfigError(
            "that job has one host and opens no port; "
            "start it with --join-timeout SECONDS to let hosts join"
        )

    # Compare the versions before unpickling the assignment. Leave out the first host's addresses,
    # which play no part in that comparison.
    first = msgspec.structs.replace(decode(answer.hello, Hello), addresses=())
    failures = handshake.find_mismatches({first.hostname: first}, handshake.describe_host())
    if failures:
        raise HostsFailed.from_failures(failures)
    return Welcome(pickle.loads(answer.assignment), answer.slots)


async def _ask_admin_endpoint(options: LaunchOptions, facts: Facts) -> WelcomeAnswer:
    """Find the job by its record, here or at `--host`, and ask one of its agents for the settings
    needed to join.
    """
    answer = None
    if options.hosts is None:
        try:
            job = await job_client.find_job(options.join)
        except MisuseError as error:
            raise MisuseError(f"{error}; --host names such a host") from None
    else:
        named_host = parse_hosts(options.hosts, "--host")[0]
        shell = build_remote_shell(named_host, build_ssh_settings(options, facts))
        job, host = await job_client.fetch_job_from(options.join, named_host.name, shell)
        if host is not None:
            answer = await _fetch_welcome(job, host)

    if answer is None:  # No host was named, or the named one has left the job.
        host = await find_admin_host(job)
        answer = await _fetch_welcome(job, host)
        if answer is None:
            raise MisuseError(
                f"job {options.join} has no agent on {host.name}. Unless it has ended, "
                "name a host on which it runs with --host"
            )

    roles = pickle.loads(answer.assignment).job.roles.values()
    needs_devices = any(role.resource.accelerator and not role.resource.implied for role in roles)
    if (needs_devices or facts.gpu_count) and MASK_VARIABLE not in facts.env:
        await _refuse_second_join(job.hosts)
    return answer


async def _fetch_welcome(job: JobRecord, host: JobHost) -> WelcomeAnswer | None:
    """Ask a host's agent for the settings needed to join the job.

    Return None if the host has no agent.
    """
    if job.version != VERSION:
        mismatch = describe_mismatch(f"job {job.job_id} on {host.name}", job.version)
        raise ConfigError(f"{mismatch}; install the job's version here")
    async with connect_admin(host) as admin:
        return await admin.ask_agent(WelcomeRequest())


async def _refuse_second_join(hosts: Iterable[JobHost]) -> None:
    """Raise `ConfigError` if this machine is in the job, since it would offer its GPUs twice."""
    for host in filter(jobs.is_here, hosts):
        async with connect_admin(host) as admin:
            if not host.lost and await admin.has_processes():
                raise ConfigError(
                    f"this machine is in the job already, as {host.name}; run join on the new host"
                )


async def _ask_rendezvous(
    options: LaunchOptions,
    facts: Facts,
    applicant: Applicant,
    listener: EventListener,
    locks: ExitStack,
) -> WelcomeAnswer | None:
    """Get the settings needed to join the job from the rendezvous, or become the first node and
    return None.

    Both are tried again and again, because nodes start in any order, and the endpoint's name may
    not resolve until its own node runs.
    """
    endpoint = per_node.get_endpoint(options)
    host, port = endpoint
    key = facts.job_key
    timeout_s = per_node.get_timeout(options, "join_timeout")
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_s
    # Under `srun`, print the first notice later. The output of all nodes is merged there, and the
    # first node is sure to start.
    first_notice_s = _WAITING_NOTICE_INTERVAL_S if options.slurm_step else _FIRST_WAITING_NOTICE_S
    next_notice_at = clock() + first_notice_s
    while True:
        if options.join is None and await _may_be_first_node(options, facts):
            if _claim_rendezvous_port(port, locks):
                return None
            if per_node.get_node_rank(options) == 0:
                remedy = "give all nodes another one"
                if options.slurm_step:
                    remedy += ", or run srun again if you have named none"
                raise ConfigError(
                    f"port {port} is in use here, where --node-rank 0 is to listen; {remedy}"
                )
        if options.slurm_step and not slurm_step.is_whole_step(options, facts.env):
            await step_key.check_dismissal(options, facts)
        try:
            if options.slurm_step and not key:
                await rendezvous.check_listening(endpoint)
                key = await step_key.fetch(options, facts)
            answer = await rendezvous.request_welcome(endpoint, applicant, key, options.port_range)
            return decode(answer, WelcomeAnswer)
        except OSError as error:
            awaited = f"the first node at {host}:{port} ({_describe_connect_error(error)})"

        if clock() >= deadline:
            remedy = "if that is this node, say --rdzv-conf is_host=1"
            if options.slurm_step:
                remedy = "with --hosts slurm, one launcher starts all nodes by srun"
            raise _RendezvousTimeout(f"waited {timeout_s:g} s for {awaited}; {remedy}")
        if clock() >= next_notice_at:
            next_notice_at = clock() + _WAITING_NOTICE_INTERVAL_S
            await listener(LaunchEvent("message", f"waiting up to {timeout_s:g} s for {awaited}"))
        await asyncio.sleep(_RETRY_INTERVAL_S)


def _describe_connect_error(error: OSError) -> str:
    # Prefer the system's text for the error number, since asyncio's own text is "Connect call
    # failed", whatever the reason.
    if error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or "no answer"


async def _may_be_first_node(options: LaunchOptions, facts: Facts) -> bool:
    """Return whether this node may serve the rendezvous, by torchrun's rules."""
    is_host = options.rdzv_conf.get("is_host")
    if is_host is not None:
        return is_host == "1"
    node_rank = per_node.get_node_rank(options)
    if node_rank is not None:
        return node_rank == 0
    endpoint_host, _ = per_node.get_endpoint(options)
    endpoint_names = [endpoint_host, *await resolve_name(endpoint_host, _RESOLVE_TIMEOUT_S)]
    return any(is_local(name, facts.own_names) for name in endpoint_names)


def _claim_rendezvous_port(port: int, locks: ExitStack) -> bool:
    """Try to reserve the rendezvous `port` against other launchers on this machine, and return
    whether that worked.

    The reservation lasts until `locks` is closed.
    """
    with ExitStack() as attempt, suppress(OSError):
        # An abstract unix socket is a lock with the same scope as a port: the network namespace.
        lock = attempt.enter_context(socket.socket(socket.AF_UNIX))
        lock.bind(f"\0peer-runtime-endpoint-{port}")
        if is_free(port):
            locks.push(attempt.pop_all())
            return True
    return False


async def choose_first_address(
    link: AgentLink, options: LaunchOptions, settings: JobSettings
) -> ChosenAddresses:
    """Choose the address of a per-node launch's first node: the one that the others reach."""
    assert link.hello is not None
    endpoint_host, _ = per_node.get_endpoint(options)
    stays_on_loopback = is_local(endpoint_host, ()) or not link.hello.addresses
    if stays_on_loopback and not options.iface:
        return ChosenAddresses({link.host.name: "127.0.0.1"}, {link.host.name: "lo"})
    link.host = replace(link.host, addr=endpoint_host)

    # If the endpoint's name does not single out an interface, wait and see at which address another
    # node reaches us. The name is often no help: Ubuntu resolves a host's own name to 127.0.1.1,
    # and systemd to the addresses of all its interfaces.
    candidates = await find_candidates(link, options.iface)
    named_interfaces = {candidate.interface for candidate in candidates if candidate.preferred}
    routable = [each for each in candidates if not ip_address(each.address).is_link_local]
    if len(named_interfaces) != 1 and len(routable) > 1 and not options.iface:
        link.host = replace(link.host, addr=await _wait_for_reached_address(options, settings))
    return await choose_addresses([link], options.iface)


async def _wait_for_reached_address(options: LaunchOptions, settings: JobSettings) -> str:
    """Listen at the rendezvous until a node connects, and return the address that it has reached.

    That node tries again, and then meets our agent. If none comes, and the job may start alone,
    return the endpoint's host.
    """
    host, port = per_node.get_endpoint(options)
    timeout_s = settings.join_timeout_s if settings.fewest > 1 else settings.last_call_s
    addresses: asyncio.Queue[str] = asyncio.Queue()

    def note_address(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        addresses.put_nowait(writer.get_extra_info("sockname")[0])
        writer.close()

    with closing(await asyncio.start_server(note_address, port=port)), suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await addresses.get()
    if settings.fewest > 1:
        raise _RendezvousTimeout(f"waited {timeout_s:g} s at {host}:{port}, but no other node came")
    return host


def build_ssh_settings(options: LaunchOptions, facts: Facts) -> DialSettings:
    """Return the settings for reaching the job's hosts, and for reaching this one later."""
    return DialSettings(
        facts.python,
        facts.cwd,
        carrier="srun" if options.slurm_step else "ssh",
        ssh_port=options.ssh_port,
        ssh_config=options.ssh_config,
        ssh_args=options.ssh_args,
    )


# Starting this host's agent


async def adopt_role(
    options: LaunchOptions, welcome: Welcome, listener: EventListener
) -> LaunchOptions:
    """Return `options` with the job's only role, and with this node's own `--role` as its label.

    Under torchrun, too, all nodes form one process group, whatever their roles are called.
    """
    role, *other_roles = welcome.common.job.roles.values()
    if options.has_job or other_roles or role.kind != "elastic" or role.name == options.role:
        return options
    label = options.role_label or options.role
    notice = (
        f"--role {label} only labels this node, whose workers join the role {role.name}. "
        "Unlike under torchrun, ROLE_RANK and ROLE_WORLD_SIZE count the workers of all nodes"
    )
    await listener(LaunchEvent("message", notice))
    return replace(options, role=role.name, role_label=label)


async def build_session(
    options: LaunchOptions,
    facts: Facts,
    welcome: Welcome,
    plan: Plan | None,
    link: AgentLink,
    listener: EventListener,
) -> LaunchSession:
    """Return the session in which the local agent behind `link` joins the job. Raise `ConfigError`.

    In a per-node launch, the node runs its own command line, whose plan is `plan`. Without a plan
    it runs what the first host runs.
    """
    common = welcome.common
    addresses = _choose_own_address(link, options, common)
    if plan is None:
        assignment = _adapt_first_host_assignment(options, facts, common, link, addresses)
        node = _describe_own_host(options, facts, welcome, link)
    else:
        _check_same_roles(options, plan, common)
        (own,) = build_assignments(options, plan, common.settings, [link], addresses, facts)
        assignment = _adopt_job_identity(own, common)
        node = plan.begin.nodes[0]

    job = build_record([link], [assignment], build_ssh_settings(options, facts))

    node.record = job.hosts[0]._asdict()
    assignment = replace(assignment, entry=node)
    notice = (
        f"{link.host.name} joins job {job.job_id} ({escape_for_terminal(job.name)}) "
        f"of {common.first_host}; "
        f"logs in {job.log_dir}"
    )
    # Skip the notice under `srun`. That merges the output of all nodes, and the first node reports
    # the join too.
    if not options.slurm_step:
        await listener(LaunchEvent("message", notice))
    return LaunchSession([link], [assignment], job, listener)


def _choose_own_address(
    link: AgentLink, options: LaunchOptions, common: Assignment
) -> ChosenAddresses:
    """Choose this host's address, preferring the one from which it reaches the first host."""
    assert link.hello is not None
    advice = "start it with --join-timeout SECONDS to let other hosts join"
    if not common.address:
        raise ConfigError(f"job {common.job_id} opens no port; {advice}")
    try:
        source = find_source_address(common.address)
    except OSError as error:
        raise ConfigError(
            f"no route to {common.first_host} at {common.address}: {error.strerror}"
        ) from None
    if common.accept_from and source not in common.accept_from:
        raise ConfigError(
            f"job {common.job_id} takes connections only from the hosts that it started with; "
            f"{advice}"
        )

    name = link.host.name
    if is_local(source, ()):
        return ChosenAddresses({name: source}, {name: "lo"})
    candidates = list_candidates(link.hello.addresses, [source], options.iface)
    if not candidates:
        raise ConfigError(f"--iface {','.join(options.iface)}: this host has no such address")
    best = candidates[0]
    return ChosenAddresses(
        {name: best.address}, {name: best.interface}, is_explicit=bool(options.iface)
    )


def _adapt_first_host_assignment(
    options: LaunchOptions,
    facts: Facts,
    common: Assignment,
    link: AgentLink,
    addresses: ChosenAddresses,
) -> Assignment:
    """Adapt the first host's assignment to this host, after checking that the job can run here."""
    assert link.hello is not None
    # Check the scripts now, since a worker that lacks its script would end the whole job.
    script_roles = {
        name: role for name, role in common.job.roles.items() if role.entry.form == "script"
    }
    check_entries(replace(common.job, roles=script_roles), common.workdir)
    if needs_launch_folder([role.workdir for role in common.job.roles.values()]):
        problems = handshake.describe_host(GreetCommand(workdir=common.workdir)).problems
        if problems:
            raise ConfigError(f"the job's working directory is needed here, too: {problems[0]}")

    name = link.host.name
    first_hosts_env = drop_absent_interfaces(common.env, link.hello.addresses)
    overriding_env = select_variables(first_hosts_env, VariableKind.OVERRIDE)
    env = {**select_forwarded_env(first_hosts_env), **facts.env, **overriding_env}
    output = replace(
        common.output,
        console={},
        several_hosts=True,
        colour=options.colour,
        terminal_streams=options.terminal_streams,
        terminal_size=options.terminal_size,
    )
    return replace(
        common,
        host=name,
        address=addresses.address[name],
        job_dir=link.hello.job_dir,
        env={**env, **addresses.build_env(name)},
        output=output,
    )


def _describe_own_host(
    options: LaunchOptions, facts: Facts, welcome: Welcome, link: AgentLink
) -> HostDescription:
    """Describe this host to the control plane. By default it has the first host's slots."""
    worker_count = 0
    if options.nproc_per_node:
        worker_count = count_workers_on(options, link.host, facts) or 0
    host = replace(link.host, slots=worker_count or welcome.slots)
    (capacity,) = compute_capacities(welcome.common.job, [host], facts)
    # If the first host has real GPUs and this host has none, offer no devices.
    if decode(welcome.common.hello, Hello).gpu_count and not facts.gpu_count:
        capacity = capacity._replace(devices=())
    return build_node(capacity, worker_count)


def _adopt_job_identity(own: Assignment, common: Assignment) -> Assignment:
    """Return a node's own assignment with the fields that make it part of the existing job."""
    return replace(
        own,
        job_id=common.job_id,
        first_host=common.first_host,
        control=common.control,
        security=common.security,
        accept_from=common.accept_from,
        node_rank=common.node_rank,
        endpoint=common.endpoint,
        rendezvous_key=common.rendezvous_key,
        ports=common.ports,
    )


def _check_same_roles(options: LaunchOptions, plan: Plan, common: Assignment) -> None:
    """Raise `ConfigError` if this node's command line describes other roles than the job has."""
    own_names = ", ".join(sorted(plan.job.roles))
    job_names = ", ".join(sorted(common.job.roles))
    if own_names != job_names:
        raise ConfigError(
            f"this node has the roles {own_names}, but the job on {common.first_host} has "
            f"{job_names}; for several roles give all nodes the same --job"
        )
    if not options.has_job:
        return
    for name, own_role in plan.job.roles.items():
        job_role = common.job.roles[name]
        has_other_total = own_role.kind == "simple" and own_role.total != job_role.total
        if own_role.kind != job_role.kind or has_other_total:
            raise ConfigError(
                f"role {name} has another kind or total on {common.first_host}; "
                "give all nodes the same --job"
            )


# Leaving a Slurm step


def wait_for_first_node(options: LaunchOptions, welcome: Welcome, code: int) -> int:
    """Keep this task of `srun` alive while the first node runs the job. Return the task's code.

    With `--wait` or `--kill-on-bad-exit`, Slurm kills all tasks soon after one has ended. But the
    job may go on without this node, or may still be committing a checkpoint.
    """
    for number in (signal.SIGTERM, *spawn.WARNING_SIGNALS):
        # Ignore the scheduler's signals. The first node gets them too, and ends the job.
        signal.signal(number, signal.SIG_IGN)
    has_waited = False
    with suppress(OSError):
        while not _serves_other_job(per_node.get_endpoint(options), welcome.common):
            has_waited = True
            time.sleep(_RETRY_INTERVAL_S)
    if code == HOST_LOST and has_waited:
        # Exit with 0, so that the first node's exit code counts. `srun` exits with the highest code
        # of its tasks, and only the first node knows how the job has ended.
        return 0
    if code:
        time.sleep(_FIRST_LAUNCHER_EXIT_S)
    return code


def _serves_other_job(endpoint: tuple[str, int], common: Assignment) -> bool:
    """Return whether the rendezvous is that of a later launch. Raise `OSError` if it is gone.

    A task may run several launches in a row, and these all meet at the same endpoint.
    """
    assert common.security is not None
    with socket.create_connection(endpoint, _CONNECT_TIMEOUT_S) as connection:
        try:
            with connection.makefile("rb") as reader:
                message = rendezvous.unseal_line(1, reader.readline(), common.rendezvous_key)
        except OSError:
            return False  # The first node is too busy to answer, or has just stopped listening.
        except ConfigError:
            return True  # The answer was made with another key, so it comes from a later launch.
    # A different public key means a later launch. An empty one does not: it comes from a first node
    # that is waiting to rejoin the job.
    return decode(message, rendezvous.JobOffer).key not in ("", common.security[0].hex())
