"""The launcher of a host that joins a job: `peer-runtime join`, and every node but the first that is started by hand.

It gets a *welcome* from the first agent, at the door or at the endpoint (`rendezvous.py`), and starts an agent with it.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import socket
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, NamedTuple

from runtime.agent import handshake, rendezvous
from runtime.agent.applicants import Applicant, describe_applicant
from runtime.agent.messages import GreetCommand
from runtime.base.version import VERSION, describe_mismatch
from runtime.control.failures import HOST_LOST
from runtime.errors import ConfigError, MisuseError, RendezvousError
from runtime.launcher import job_client, per_node
from runtime.launcher.addresses import ChosenAddresses, choose_addresses, list_candidates
from runtime.launcher.admin_client import connect_admin
from runtime.launcher.assigning import build_assignments, build_record
from runtime.launcher.dial import build_remote_shell
from runtime.launcher.host_search import find_admin_host
from runtime.launcher.link import AgentLink, HostsFailed
from runtime.launcher.options import LaunchOptions
from runtime.launcher.prepare import build_node, count_workers_on
from runtime.launcher.session import EventListener, LaunchEvent, LaunchSession
from runtime.launcher.ssh import DialSettings, select_forwarded_env
from runtime.plan.assignment import Assignment
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.entries import check_entries
from runtime.plan.hostinfo import find_source_address
from runtime.plan.hosts import JOB_KEY_VARIABLE, is_local, parse_hosts
from runtime.plan.plan import Facts, Plan
from runtime.plan.planning import compute_capacities
from runtime.processes.ports import is_free
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord

_AGAIN_S, _SAY_EVERY_S, _RESOLVE_S = 0.5, 30.0, 5.0


class Welcome(NamedTuple):
    """The first host's assignment, as far as it holds for all hosts; and its slots."""

    common: Assignment
    slots: int | None


class _NobodyThere(RendezvousError):
    code = HOST_LOST


async def request_welcome(
    options: LaunchOptions,
    facts: Facts,
    plan: Plan | None,
    listener: EventListener,
    held: ExitStack,
) -> Welcome | None:
    """Get the job's welcome; `plan` is this node's own, if it has one. Raises `RuntimeFault`.

    Return None if this node is the first one, which it is as long as `held` is open.
    """
    if options.join is not None and options.rdzv_endpoint is None:
        told: dict[str, Any] | None = await _at_door(options, facts)
    else:
        job_id = options.join or options.job_id
        me = describe_applicant(facts.own_names[0], plan.job if plan else None, job_id)
        told = await _at_endpoint(options, facts, me, listener, held)
    if told is None:
        return None
    if not told["hello"]:
        raise ConfigError(
            "that job has one host and opens no port; start it with --join-timeout SECONDS to let hosts join"
        )
    first = handshake.Hello(**told["hello"])
    if failures := handshake.find_mismatches(
        {first.hostname: first._replace(addresses=())}, handshake.describe_host()
    ):
        raise HostsFailed.from_failures(failures)
    return Welcome(pickle.loads(told["assignment"]), told["slots"])


async def _at_door(options: LaunchOptions, facts: Facts) -> dict[str, Any]:
    host = None
    if options.hosts is None:
        try:
            job = await job_client.find_job(options.join)
        except MisuseError as error:
            raise MisuseError(f"{error}; --host names such a host") from None
    else:
        named = parse_hosts(options.hosts, "--host")[0]
        way = build_remote_shell(named, build_ssh_settings(options, facts))
        job, host = await job_client.fetch_job_from(options.join, named.name, way)
    told: dict[str, Any] = await _ask_for_welcome(job, host) if host else {"gone": True}
    if "gone" in told:  # the named host may have left the job
        host = await find_admin_host(job)
        told = await _ask_for_welcome(job, host)
        if "gone" in told:
            raise MisuseError(
                f"job {options.join} has no agent on {host.name}. Unless it has ended, "
                "name a host on which it runs with --host"
            )
    roles = pickle.loads(told["assignment"]).job.roles.values()
    asks = any(role.resource.accelerator and not role.resource.implied for role in roles)
    if (asks or facts.gpu_count) and MASK_VARIABLE not in facts.env:
        await _refuse_member(list(job.hosts))
    return told


async def _ask_for_welcome(job: JobRecord, host: JobHost) -> dict[str, Any]:
    if job.version != VERSION:
        mismatch = describe_mismatch(f"job {job.job_id} on {host.name}", job.version)
        raise ConfigError(f"{mismatch}; install the job's version here")
    async with connect_admin(host) as ask:
        return await ask("welcome")


async def _refuse_member(hosts: list[JobHost]) -> None:
    """A machine that joined twice would give its devices out twice."""
    for host in filter(jobs.is_here, hosts):
        async with connect_admin(host) as ask:
            if not host.lost and (await ask("left", within=0))["left"]:
                raise ConfigError(
                    f"this machine is in the job already, as {host.name}; run join on the new host"
                )


async def _at_endpoint(
    options: LaunchOptions, facts: Facts, me: Applicant, listener: EventListener, held: ExitStack
) -> dict[str, Any] | None:
    """Nodes come in any order, and the endpoint's name may not resolve before its own node runs."""
    at, key = per_node.get_endpoint(options), facts.env.get(JOB_KEY_VARIABLE, "")
    clock = asyncio.get_running_loop().time
    limit = per_node.get_timeout(options, "join_timeout")
    until, say_at = clock() + limit, clock() + 4 * _AGAIN_S
    while True:
        if options.join is None and await _may_be_first(options, facts) and _claim(at[1], held):
            return None
        if options.join is None and per_node.get_node_rank(options) == 0:
            raise ConfigError(
                f"port {at[1]} is in use here, where --node-rank 0 is to listen; give all nodes another one"
            )
        try:
            return await rendezvous.request_welcome(at, me, key, options.port_range)
        except OSError as error:
            # asyncio's own text is "Connect call failed", whatever the reason.
            said = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            why = f"the first node at {at[0]}:{at[1]} ({said or str(error) or 'no answer'})"
        if clock() >= until:
            raise _NobodyThere(
                f"waited {limit:g} s for {why}; if that is this node, say --rdzv-conf is_host=1"
            )
        if clock() >= say_at:
            say_at = clock() + _SAY_EVERY_S
            await listener(LaunchEvent("message", f"waiting up to {limit:g} s for {why}"))
        await asyncio.sleep(_AGAIN_S)


async def _may_be_first(options: LaunchOptions, facts: Facts) -> bool:
    if (said := options.rdzv_conf.get("is_host")) is not None:
        return said.lower() in ("1", "true", "t", "yes", "y")
    if (rank := per_node.get_node_rank(options)) is not None:
        return rank == 0
    names = [per_node.get_endpoint(options)[0]]
    with suppress(OSError, UnicodeError):
        async with asyncio.timeout(_RESOLVE_S):
            found = await asyncio.get_running_loop().getaddrinfo(names[0], None)
        names += [str(at[0]) for *_, at in found]
    return any(is_local(name, facts.own_names) for name in names)


def _claim(port: int, held: ExitStack) -> bool:
    """Of several launchers on the endpoint's machine one wins. An abstract socket is a lock with a port's scope."""
    with ExitStack() as trial, suppress(OSError):
        trial.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0peer-runtime-endpoint-{port}")
        if is_free(port):
            held.push(trial.pop_all())
            return True
    return False


async def choose_first_address(link: AgentLink, options: LaunchOptions) -> ChosenAddresses:
    """Of the first node: the one that the endpoint stands for, if it has that."""
    host, name = per_node.get_endpoint(options)[0], link.host.name
    assert link.hello is not None
    if not options.iface and (is_local(host, ()) or not link.hello.addresses):
        return ChosenAddresses({name: "127.0.0.1"}, {name: "lo"})
    link.host = replace(link.host, addr=host)
    return await choose_addresses([link], options.iface)


def build_ssh_settings(options: LaunchOptions, facts: Facts) -> DialSettings:
    """How the first host is reached from here, and this one by commands."""
    return DialSettings(
        facts.python,
        facts.cwd,
        ssh_port=options.ssh_port,
        ssh_config=options.ssh_config,
        ssh_args=options.ssh_args,
    )


async def build_session(
    options: LaunchOptions,
    facts: Facts,
    welcome: Welcome,
    plan: Plan | None,
    link: AgentLink,
    listener: EventListener,
) -> LaunchSession:
    """`plan`: of a node that is started by hand, which runs its own command line. Raises `ConfigError`."""
    common, name = welcome.common, link.host.name
    chosen = _own_address(link, options, common)
    if plan is None:
        own, node = _like_the_first(options, facts, welcome, link, chosen)
    else:
        _refuse_unlike(options, plan, common)
        (own,) = build_assignments(options, plan, common.settings, [link], chosen, facts)
        shared = (
            "job_id",
            "first_host",
            "control",
            "security",
            "accept_from",
            "node_rank",
            "endpoint",
            "ports",
        )
        own = replace(own, **{key: getattr(common, key) for key in shared})
        node = plan.begin["nodes"][0] | {"has_launcher": False}  # the job can do without this one
    job = build_record([link], [own], build_ssh_settings(options, facts))
    own = replace(own, entry={**node, "record": job.hosts[0]._asdict()})
    await listener(
        LaunchEvent(
            "message",
            f"{name} joins job {job.job_id} ({job.name}) of {common.first_host}; logs in {job.log_dir}",
        )
    )
    return LaunchSession([link], [own], job, listener)


def _own_address(link: AgentLink, options: LaunchOptions, common: Assignment) -> ChosenAddresses:
    assert link.hello is not None
    name, advice = link.host.name, "start it with --join-timeout SECONDS to let other hosts join"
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
            f"job {common.job_id} takes connections only from the hosts that it started with; {advice}"
        )
    if is_local(source, ()):
        return ChosenAddresses({name: source}, {name: "lo"})
    if not (fitting := list_candidates(link.hello.addresses, [source], options.iface)):
        raise ConfigError(f"--iface {','.join(options.iface)}: this host has no such address")
    return ChosenAddresses(
        {name: fitting[0].address}, {name: fitting[0].interface}, wished=bool(options.iface)
    )


def _like_the_first(
    options: LaunchOptions, facts: Facts, welcome: Welcome, link: AgentLink, chosen: ChosenAddresses
) -> tuple[Assignment, dict[str, Any]]:
    assert link.hello is not None
    common, name = welcome.common, link.host.name
    scripts = {n: role for n, role in common.job.roles.items() if role.entry.form == "script"}
    # Refused now, since a worker that lacks its script would end the job.
    check_entries(replace(common.job, roles=scripts), common.workdir)
    if problems := handshake.describe_host(GreetCommand(workdir=common.workdir)).problems:
        raise ConfigError(f"the job's working directory is needed here, too: {problems[0]}")
    env = {**facts.env, **select_forwarded_env(common.env), **chosen.variables(name)}
    output = replace(common.output, console={}, several_hosts=True, colour=options.colour)
    own = replace(
        common,
        host=name,
        address=chosen.address[name],
        job_dir=link.hello.job_dir,
        env=env,
        output=output,
    )
    slots = (options.nproc_per_node and count_workers_on(options, link.host, facts)) or 0
    (room,) = compute_capacities(
        common.job, [replace(link.host, slots=slots or welcome.slots)], facts
    )
    if common.hello["gpu_count"] and not facts.gpu_count:
        room = room._replace(devices=())
    return own, build_node(room, slots)


def _refuse_unlike(options: LaunchOptions, plan: Plan, common: Assignment) -> None:
    here, there = (", ".join(sorted(job.roles)) for job in (plan.job, common.job))
    if here != there:
        raise ConfigError(
            f"this node has the roles {here}, but the job on {common.first_host} has {there}; for several roles give all nodes the same --job"
        )
    for name, role in plan.job.roles.items() if options.job_file else ():
        other = common.job.roles[name]
        if role.kind != other.kind or (role.kind == "simple" and role.total != other.total):
            raise ConfigError(
                f"role {name} has another kind or total on {common.first_host}; give all nodes the same --job"
            )
