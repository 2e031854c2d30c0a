"""From options and facts to a plan: which hosts, which job, what its workers run.

The launcher reads the files that `list_needed_files` names, looks around (`Facts`), and calls `prepare_plan`.
Everything that can be wrong with a launch is found here, before any worker starts. Where other hosts have a
part, they are dialled before (`choose_hosts`, `build_dial_settings`): what they have is a fact, too.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from runtime.config import Config
from runtime.errors import ConfigError
from runtime.job import WITNESS, Entry, JobSpec, Restart, RoleSpec, validate
from runtime.job_toml import job_from_toml
from runtime.launcher import per_node, slurm
from runtime.launcher.envfile import parse_env_file
from runtime.launcher.options import LaunchOptions
from runtime.plan.devices import MASK_VARIABLE, parse_mask
from runtime.plan.hosts import mark_local, parse_hostfile, parse_hosts, select_hosts
from runtime.plan.job_setup import describe_roles
from runtime.plan.placement import HostCapacity
from runtime.plan.plan import Facts, Host, Plan
from runtime.plan.planning import compute_capacities, make_plan
from runtime.processes.tunables import READ_AT_START

if TYPE_CHECKING:
    from runtime.launcher.ssh import DialSettings


def list_needed_files(options: LaunchOptions) -> tuple[str, ...]:
    """The files whose text `prepare_plan` wants in `Facts.files`."""
    hostfile = options.hostfile if options.hosts is None else None
    job_file = options.job_file if options.job is None else None
    return tuple(path for path in (job_file, hostfile, *options.env_files) if path)


def _given(options: LaunchOptions, facts: Facts) -> JobSpec:
    """The job of `--job`, or the one that a program has built."""
    assert options.job_file is not None
    job = options.job or job_from_toml(facts.files[options.job_file], options.job_file)
    if not options.driven and not any(role.driver for role in job.roles.values()):
        raise ConfigError(
            f"{options.job_file}: none of its roles is a driver, so the job would end at once; give one driver = true, or drive it "
            "from a program with runtime.start(job)"
        )
    return job


def prepare_plan(options: LaunchOptions, facts: Facts) -> Plan:
    """The plan of a launch. Raises `ConfigError`."""
    per_node.check_options(options, _given(options, facts) if options.job_file else None, facts)
    everyone = choose_hosts(options, facts)
    hosts = tuple(host for host in everyone if not host.spare)
    workers: dict[str, int] = {}  # by host; those of a job file are placed by its roles
    if options.job_file is None:
        counts = _counts(options, hosts, facts)
        workers = {host.name: count for host, count in zip(hosts, counts, strict=True)}
        hosts = tuple(
            replace(h, slots=h.slots or workers[h.name]) for h in hosts if workers[h.name]
        )
    facts = replace(facts, job_id=options.job_id or facts.job_id)
    job = build_job(options, hosts, facts)
    settings, roles = _settings(options, job, facts), describe_roles(job)
    if len(hosts) < settings["fewest"] and settings["join_timeout_s"]:
        plan = Plan(facts.job_id, validate(job), hosts, ())
    elif len(hosts) < settings["fewest"] and facts.lost:
        raise ConfigError(f"the job needs {settings['fewest']} hosts")
    else:
        plan = make_plan(job, hosts, facts)
    if options.job_file is None:
        roles[0] |= {"per_host": True, "nnodes": [settings["fewest"], settings["most"]]}
    hosts = (*plan.hosts, *(host for host in everyone if host.spare))
    given = {host.name: host.slots for host in _named_hosts(options, facts)}
    rooms = compute_capacities(job, [replace(h, slots=given.get(h.name)) for h in hosts], facts)
    attached = not options.detach and sum(host.local for host in hosts) == 1
    nodes = [
        build_node(room, workers.get(host.name, 0))
        | {"spare": bool(host.spare), "has_launcher": host.local and attached}
        for room, host in zip(rooms, hosts, strict=True)
    ]
    if per_node.is_selected(options, facts.env):
        nodes[0]["order"] = per_node.get_node_rank(options)
    begin = {"settings": settings, "roles": roles, "nodes": nodes, "held": options.driven}
    return replace(plan, hosts=hosts, begin=begin)


def build_node(room: HostCapacity, workers: int) -> dict[str, Any]:
    """What the control plane knows of a host (`control.roster.Node`)."""
    return {
        "name": room.name,
        "slots": room.slots,
        "role": room.role,
        "devices": list(room.devices),
        "workers": workers,
    }


def _settings(options: LaunchOptions, job: JobSpec, facts: Facts) -> dict[str, Any]:
    """For `control.roster.Settings`."""
    by_hand = per_node.is_selected(options, facts.env)
    join_timeout = (
        per_node.get_timeout(options, "join_timeout") if by_hand else options.join_timeout or 0.0
    )
    if options.job_file is None:
        named = sum(not h.spare for h in choose_hosts(options, replace(facts, lost=frozenset())))
        fewest, most = options.nnodes or (named, named)
        fewest = fewest if join_timeout else min(fewest, named)  # -n may leave hosts unused
    else:
        fewest = most = max(
            1, job.node_num or 1, *((role.nnodes or (1,))[0] for role in job.roles.values())
        )
        if options.nnodes and join_timeout:
            fewest, most = options.nnodes
    return {
        "stop_timeout_s": options.shutdown_timeout,
        "timeout_s": options.timeout,
        "fewest": fewest,
        "most": most,
        "join_timeout_s": join_timeout,
        "last_call_s": per_node.get_timeout(options, "last_call_timeout") if by_hand else 0.0,
        "node_num": job.node_num,
    }


def choose_hosts(options: LaunchOptions, facts: Facts) -> tuple[Host, ...]:
    """The hosts that the job uses, then its spares. A spare stands in for each one that is `Facts.lost`.

    Slots stay None where only the host itself can say them and has not been asked yet (`Facts.probed`).
    """
    named = _named_hosts(options, facts)
    if options.spares >= len(named):
        raise ConfigError(
            f"--spares {options.spares}: leaves none of the hosts to work; name the spares with --hosts, too"
        )
    hosts, last = named[: len(named) - options.spares], named[len(named) - options.spares :]
    if options.job_file is None:
        hosts = hosts[: options.nnodes[1]] if options.nnodes else hosts
    elif len(hosts) > 1:
        hosts = hosts[: _given(options, facts).node_num]
    spares = [host for host in last if host.name not in facts.lost]
    hosts = tuple(
        replace(spares.pop(0), role=host.role) if host.name in facts.lost else host
        for host in hosts
        if spares or host.name not in facts.lost
    )
    hosts = hosts if options.job_file is not None else _used(options, hosts, facts)
    return (
        *hosts,
        *(replace(host, spare=True) for host in spares),
        *_witness(options, named, facts),
    )


def _witness(options: LaunchOptions, named: Sequence[Host], facts: Facts) -> list[Host]:
    if options.witness is None:
        return []
    host, *more = mark_local(parse_hosts(options.witness, "--witness"), facts.own_names)
    if host.name in {other.name for other in named}:
        raise ConfigError(f"--witness {host.name}: is a host of the job already; name one more")
    if more or len(named) < 2:
        raise ConfigError(
            f"--witness {options.witness}: is one more host, without workers, for a job of two hosts"
        )
    local = host.local and options.launcher != "ssh"
    return [] if host.name in facts.lost else [replace(host, spare=True, role=WITNESS, local=local)]


def _named_hosts(options: LaunchOptions, facts: Facts) -> tuple[Host, ...]:
    """The hosts that `--hosts` names, else the host file, else Slurm's allocation, else this machine."""
    if options.chosen_hosts:
        return options.chosen_hosts
    in_slurm = slurm.uses_allocation(options, facts.env)
    if in_slurm:
        hosts = slurm.list_allocated_hosts(options, facts.env)
    elif options.hosts is not None:
        hosts = parse_hosts(options.hosts)
    elif options.hostfile is not None:
        hosts = parse_hostfile(facts.files[options.hostfile], options.hostfile)
    else:
        hosts = (Host("localhost"),)
    hosts = select_hosts(hosts, options.include, options.exclude)
    hosts = mark_local(hosts, facts.own_names)
    if per_node.is_selected(options, facts.env) and facts.own_names:
        hosts = (replace(hosts[0], name=facts.own_names[0]),)
    if options.launcher == "ssh" or (in_slurm and slurm.is_one_of_several_tasks(facts.env)):
        hosts = tuple(replace(host, local=False) for host in hosts)
    remote = [host.name for host in hosts if not host.local]
    if remote and options.launcher == "local":
        names = ", ".join(remote)
        raise ConfigError(f"--launcher local: this machine only, and it is not {names}")
    return hosts


def _used(options: LaunchOptions, hosts: tuple[Host, ...], facts: Facts) -> tuple[Host, ...]:
    """Of the hosts, those that the one role of a command line uses; their slots filled in."""
    low = options.nnodes[0] if options.nnodes else 1
    if low > len(hosts) and not (options.join_timeout or per_node.is_selected(options, facts.env)):
        names = ", ".join(host.name for host in hosts) + ", beside --spares" * bool(options.spares)
        raise ConfigError(
            f"--nnodes {low}: found {len(hosts)} host{'s' if len(hosts) > 1 else ''} ({names}); name "
            "them with --hosts or --hostfile, or start this command on each with the same --rdzv-endpoint HOST:PORT"
        )
    if options.standalone and len(hosts) > 1:
        raise ConfigError(f"--standalone: is one host, but {len(hosts)} are named")
    if any(count_workers_on(options, host, facts) is None for host in hosts):
        return hosts
    counts = _counts(options, hosts, facts)
    return tuple(
        replace(host, slots=host.slots or count)
        for host, count in zip(hosts, counts, strict=True)
        if count
    )


def build_dial_settings(
    options: LaunchOptions, hosts: Sequence[Host], facts: Facts, config: Config
) -> DialSettings:
    """How the other hosts are reached, and what the job needs there.

    ssh gives a silent line up when an agent would be, too: not before.
    """
    from runtime.launcher.ssh import (  # most launches have one host
        DialSettings,
        select_forwarded_env,
    )

    if options.job_file is not None:
        roles = list(_given(options, facts).roles.values())
        runs = [(role.entry, role.workdir, role.python) for role in roles]
    else:
        assert options.entry is not None  # else refused when the options were parsed
        runs = [(options.entry, None, None)]
    paths = []
    for entry, workdir, _ in runs:
        folder = options.workdir or workdir or ""
        paths += [folder] if folder else []
        paths += [os.path.join(folder, entry.target)] if entry.form == "script" else []
    return DialSettings(
        python=options.python or facts.python,
        workdir=facts.cwd,
        pythons=tuple(python for _, _, python in runs if python and not options.python),
        paths=tuple(dict.fromkeys(paths)),
        carrier="srun" if slurm.uses_srun(options, hosts, facts.env) else "ssh",
        ssh_port=options.ssh_port,
        ssh_config=options.ssh_config,
        ssh_args=options.ssh_args,
        env=tuple(
            item
            for item in select_forwarded_env(facts.env).items()
            if item[0].startswith(READ_AT_START)
        ),
        timeout_s=options.connect_timeout,
        alive_interval_s=max(1, math.ceil(config.coordinator.heartbeat_timeout_ms / 3000)),
    )


def build_job(options: LaunchOptions, hosts: tuple[Host, ...], facts: Facts) -> JobSpec:
    """The job of `--job`, or one elastic role that runs the program. The command line beats the file."""
    if options.job_file is not None:
        job = _given(options, facts)
    else:
        assert options.entry is not None  # else refused when the options were parsed
        role = _role_from_options(options, options.entry, hosts, facts)
        job = JobSpec(_name_of(role), {role.name: role})
    if per_node.is_selected(options, facts.env):  # they say where the nodes meet
        options = replace(options, master_addr=None, master_port=None)
    elastic = [role.name for role in job.roles.values() if role.kind == "elastic"]
    if options.master_port and len(elastic) > 1:
        raise ConfigError(
            f"--master-port {options.master_port}: one port cannot serve the roles {', '.join(elastic)}; "
            "leave it out, and each gets a free one"
        )
    env = dict(job.global_env)
    for path in options.env_files:
        env |= parse_env_file(facts.files[path], path, {**facts.env, **env})
    roles = {name: _overridden(role, options) for name, role in job.roles.items()}
    return replace(
        job, name=options.name or job.name, roles=roles, global_env={**env, **options.env}
    )


def _name_of(role: RoleSpec) -> str:
    """Of a job of one role: the role's name if it was given one, else the program's."""
    program = os.path.basename(role.entry.target.rstrip("/")).removesuffix(".py")
    return program if role.name == "default" else role.name


def _overridden(role: RoleSpec, options: LaunchOptions) -> RoleSpec:
    master = {"MASTER_ADDR": options.master_addr, "MASTER_PORT": options.master_port}
    chosen = {name: str(value) for name, value in master.items() if value}
    return replace(
        role,
        env={**role.env, **chosen} if role.kind == "elastic" else role.env,
        python=options.python or role.python,
        workdir=options.workdir or role.workdir,
        preload=role.preload if options.preload is None else options.preload,
        start_method=options.start_method or role.start_method,
    )


def _role_from_options(
    options: LaunchOptions, entry: Entry, hosts: tuple[Host, ...], facts: Facts
) -> RoleSpec:
    counts = _counts(options, hosts, facts)
    low = options.nnodes[0] if options.nnodes else len(hosts)
    return RoleSpec(
        name=options.role,
        kind="elastic",
        entry=entry,
        total=sum(counts),
        restart=Restart("gang", options.max_restarts),
        nnodes=(min(low, len(hosts)), len(hosts)),
        nproc_per_node=counts[0] if len(set(counts)) == 1 else None,
        init_process_group=options.init_process_group,
    )


def has_named_hosts(options: LaunchOptions) -> bool:
    """Whether the user has said which hosts to use."""
    return options.hosts is not None or options.hostfile is not None


def _counts(options: LaunchOptions, hosts: tuple[Host, ...], facts: Facts) -> list[int]:
    """How many workers each host gets."""
    total, nproc = options.total, options.nproc_per_node
    if isinstance(nproc, int) and total is not None and total % nproc:
        raise ConfigError(f"-n {total}: must be a multiple of --nproc-per-node {nproc}")
    if total is None:
        return [_count_on(options, host, facts) for host in hosts]
    if nproc is None and any(host.slots is None for host in hosts):
        share, left = divmod(total, len(hosts))
        counts = [share + (number < left) for number in range(len(hosts))]
    else:
        counts, left = [], total
        for host in hosts:
            counts.append(min(left, _count_on(options, host, facts)))
            left -= counts[-1]
        if left:
            room = ", ".join(f"{h.name} {n}" for h, n in zip(hosts, counts, strict=True))
            raise ConfigError(f"-n {total}: there is room for {total - left} workers ({room})")
    return counts


def _count_on(options: LaunchOptions, host: Host, facts: Facts) -> int:
    """`count_workers_on`, where no host can be asked any more."""
    count = count_workers_on(options, host, facts)
    if count is not None:
        return count
    if options.nproc_per_node is None:
        return 1  # a dry run asks nobody
    raise ConfigError(
        f"--nproc-per-node {options.nproc_per_node}: what host {host.name} has is not known; "
        "say its slots"
    )


def count_workers_on(options: LaunchOptions, host: Host, facts: Facts) -> int | None:
    """`--nproc-per-node` on one host. None: the host must be asked first."""
    wanted = options.nproc_per_node
    if isinstance(wanted, int):
        if host.slots is not None and wanted > host.slots:
            raise ConfigError(
                f"--nproc-per-node {wanted}: host {host.name} has {host.slots} "
                f"slot{'s' if host.slots > 1 else ''}"
            )
        return wanted
    if host.slots is not None:
        return host.slots
    if not host.local and host.name not in facts.probed:
        return None
    cpus, gpus = facts.probed.get(host.name, (facts.cpu_count, facts.gpu_count))
    if MASK_VARIABLE in options.env and gpus:
        gpus = len(parse_mask(options.env[MASK_VARIABLE]))
    if wanted is None:
        return (gpus or 1) if has_named_hosts(options) else 1
    if wanted == "gpu" and not gpus:
        where = "this machine" if host.local else f"host {host.name}"
        raise ConfigError(f"--nproc-per-node gpu: {where} has no GPU (allowed: N, cpu, auto)")
    return cpus if wanted == "cpu" else gpus or cpus
