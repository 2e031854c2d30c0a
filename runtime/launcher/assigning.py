"""From a plan and the links to its hosts: what each agent is told, and the record by which the job is found."""

from __future__ import annotations

import os
import pickle
import socket
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from runtime.config import Config
from runtime.errors import ConfigError, suggest_name
from runtime.launcher import per_node
from runtime.launcher.dial import build_remote_shell
from runtime.launcher.flags import select_console_streams
from runtime.launcher.link import AgentLink
from runtime.launcher.options import LaunchOptions
from runtime.launcher.ssh import DialSettings, select_forwarded_env
from runtime.plan.assignment import Assignment
from runtime.plan.hosts import JOB_KEY_VARIABLE, is_local
from runtime.plan.plan import Facts, Host, Launch, Plan
from runtime.plan.planning import compute_host_mask
from runtime.processes.disks import DEFAULT_LOGS
from runtime.processes.jobdir import choose_job_dir
from runtime.processes.output import OutputSettings
from runtime.processes.tunables import make_tunables
from runtime.status.records import JobHost, JobRecord

if TYPE_CHECKING:
    from runtime.launcher.addresses import ChosenAddresses


def build_assignments(
    options: LaunchOptions,
    plan: Plan,
    settings: Config,
    links: Sequence[AgentLink],
    chosen: ChosenAddresses | None,
    facts: Facts,
) -> list[Assignment]:
    """What each host is told. `chosen` None: the job has only this machine, and needs neither keys nor TCP."""
    # Only workers open it: it may hold objects of the user's own classes.
    config = plan.job.config if options.job else pickle.dumps(plan.job.config, protocol=5)
    common = replace(
        _common(options, plan, settings),
        job=replace(plan.job, config=config),
        hello=links[0].hello._asdict() if links[0].hello else {},
        slots=plan.begin["nodes"][0]["slots"],
    )
    if chosen is not None:
        from runtime.transport.zmq_transport import generate_keys  # the first import of zmq

        accept_from = () if is_open(options, plan) else chosen.accept_from
        common = replace(common, accept_from=accept_from, security=generate_keys())
    assignments, elsewhere = [], {**select_forwarded_env(common.env), **make_tunables(common.env)}
    firsts = [
        w
        for w in plan.launches
        if w.info.rank == 0 and plan.job.roles[w.info.role].kind == "elastic"
    ]
    for rank, (link, host) in enumerate(zip(links, plan.hosts, strict=True)):
        name, env = host.name, common.env if link.local else elsewhere
        own = replace(
            common, host=name, node_rank=rank, clock_ahead_s=link.ahead_s,
            mask=compute_host_mask(plan.job, host, facts), stdin=common.stdin if link.local else {},
            ports=tuple(w.env.get("MASTER_PORT", "") for w in firsts if w.info.host == name),
        )  # fmt: skip
        if chosen is not None:
            own = replace(own, address=chosen.address[name], env={**chosen.variables(name), **env})
        if link.hello:
            own = replace(own, job_dir=link.hello.job_dir)
        if options.traceless and options.log_dir is None:
            # The job's folder is removed however the job ends.
            own = replace(own, log_dir=os.path.join(own.job_dir, "logs"))
        assignments.append(own)
    with_key = options.rdzv_endpoint and facts.env.get(JOB_KEY_VARIABLE) and is_open(options, plan)
    endpoint = (
        per_node.get_endpoint(options)
        if with_key or per_node.is_selected(options, facts.env)
        else None
    )
    assignments[0] = replace(assignments[0], entry=plan.begin, endpoint=endpoint)
    return assignments


def is_open(options: LaunchOptions, plan: Plan) -> bool:
    """Whether hosts may join that were not named. The job's ports then take connections from any address."""
    roles = plan.begin["roles"]
    waits = any(part["join_timeout_s"] for part in (plan.begin["settings"], *roles))
    elastic = any(role["nnodes"] and role["nnodes"][0] < role["nnodes"][1] for role in roles)
    return bool(waits or elastic or options.spares or options.join_timeout is not None)


def build_record(
    links: Sequence[AgentLink],
    assignments: Sequence[Assignment],
    settings: DialSettings,
    launches: Sequence[Launch] = (),
) -> JobRecord:
    """The record by which the job is found. The session adds `peer` and the rest when the first agent listens."""
    hosts, placed = [], defaultdict[str, list[tuple[str, int]]](list)
    for launch in launches:
        placed[launch.info.host].append((launch.info.role, launch.info.rank))
    for link, own in zip(links, assignments, strict=True):
        machine = link.hello.hostname if link.hello else socket.gethostname()
        process = link.hello.process if link.hello else (0, 0)
        ranks = tuple(placed[own.host])
        way = build_remote_shell(
            Host(machine) if link.local and is_local(own.host, ()) else link.host, settings
        )
        hosts.append(JobHost(own.host, own.log_folder, process, ranks, way, machine, own.job_dir))
    first = assignments[0]
    return JobRecord(
        job_id=first.job_id,
        name=first.job.name,
        started=datetime.now(UTC).timestamp(),
        hosts=tuple(hosts),
        peer="",
        detached=first.detached,
        shutdown_timeout_s=first.shutdown_timeout_s,
        command=", ".join(str(role.entry) for role in first.job.roles.values()),
        drain_timeout_s=first.drain_timeout_s,
        is_open=bool(first.address) and not first.accept_from,
    )


def _common(options: LaunchOptions, plan: Plan, settings: Config) -> Assignment:
    """What all hosts are told alike."""
    env = dict(os.environ)
    if settings.source:  # workers read the same file, whatever directory they start in
        env["RUNTIME_CONFIG"] = os.path.abspath(settings.source)
    return Assignment(
        job_id=plan.job_id,
        job=plan.job,
        first_host=plan.hosts[0].name,
        host=plan.hosts[0].name,
        job_dir=choose_job_dir(os.urandom(4).hex(), os.environ),
        log_dir=os.path.abspath(options.log_dir) if options.log_dir else DEFAULT_LOGS,
        workdir=os.getcwd(),
        env=env,
        settings=settings,
        output=_output_settings(options, plan),
        transport=options.transport,
        arena=options.arena,
        shutdown_timeout_s=options.shutdown_timeout,
        detached=options.detach,
        path=options.path,
        stdin=_readers(options, plan),
        port_range=options.port_range,
        drain_timeout_s=options.drain_timeout,
        notice_s=options.notice,
        traceless=options.traceless,
    )


def _readers(options: LaunchOptions, plan: Plan) -> dict[str, int]:
    """Who has the launcher's input: a terminal goes to rank 0 of each role, for `breakpoint()`; data to one worker."""
    fd, here = options.stdin_fd, {host.name for host in plan.hosts if host.local}
    workers = {
        launch.info.name: launch.info for launch in plan.launches if launch.info.host in here
    }
    if fd is None or options.stdin == "none" or options.detach:
        return {}
    if options.stdin is not None:
        if plan.launches and options.stdin not in workers:
            raise ConfigError(
                f"--stdin {options.stdin}: no such worker runs on this machine{suggest_name(options.stdin, workers)}"
            )
        return {options.stdin: fd}
    with suppress(OSError):
        if os.tcgetpgrp(fd) != os.getpgrp():
            return {}  # in the background: what is typed is for the shell
    roles = sorted(plan.job.roles.values(), key=lambda role: not role.driver)
    firsts = [f"{role.name}-0" for role in (roles if os.isatty(fd) else roles[:1])]
    return {name: fd for name in firsts if name in workers or not plan.launches}


def _output_settings(options: LaunchOptions, plan: Plan) -> OutputSettings:
    only = frozenset[int]() if options.detach else options.local_ranks_filter
    named = [
        rank
        for streams in (options.redirects, options.tee)
        if streams
        for rank in streams.by_local_rank
    ]
    console = {
        rank: select_console_streams(rank, options.redirects, options.tee, only)
        for rank in (-1, *(only or ()), *named)
    }
    return OutputSettings(
        console=console,
        prefix=options.log_prefix if options.tag_output else "",
        timestamp=options.timestamp,
        colour=options.colour,
        several_hosts=len(plan.hosts) > 1 or bool(plan.begin["settings"]["join_timeout_s"]),
    )
