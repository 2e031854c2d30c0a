"""Decides which hosts a launch uses, and how many workers each of them gets. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from runtime.errors import ConfigError
from runtime.job import WITNESS, JobSpec
from runtime.launcher import slurm, slurm_gpus
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.command_line.overrides import read_job_with_overrides
from runtime.plan.devices import MASK_VARIABLE, parse_mask
from runtime.plan.hosts import mark_local, parse_hostfile, parse_hosts, select_hosts
from runtime.plan.plan import Facts, Host, LaunchKind


def choose_hosts(options: LaunchOptions, facts: Facts) -> tuple[Host, ...]:
    """Return the hosts that the job uses, then its spares, and then its witness.

    A spare takes the place of each host in `Facts.lost`. A host's slots stay None if only the host
    itself can tell them, and it has not been asked yet.
    """
    named_hosts = list_named_hosts(options, facts)
    working_count = len(named_hosts) - options.spares
    if working_count <= 0:
        raise ConfigError(
            f"--spares {options.spares}: leaves none of the hosts to run workers; list the spares "
            "in --hosts too"
        )
    candidates = named_hosts[:working_count]
    if not options.has_job and options.nnodes:
        _, most_nodes = options.nnodes
        candidates = candidates[:most_nodes]
    elif options.has_job and len(candidates) > 1:
        candidates = candidates[: load_job(options, facts).node_num]

    spares = [host for host in named_hosts[working_count:] if host.name not in facts.lost]
    hosts = []
    for host in candidates:
        if host.name not in facts.lost:
            hosts.append(host)
        elif spares:
            hosts.append(replace(spares.pop(0), role=host.role))

    if not options.has_job:
        hosts = _select_hosts_with_workers(options, hosts, facts)
    hosts += [replace(host, spare=True) for host in spares]
    witness = _choose_witness(options, named_hosts, facts)
    if witness is not None:
        hosts.append(witness)
    return tuple(hosts)


def has_named_hosts(options: LaunchOptions) -> bool:
    """Return whether the user has said which hosts to use."""
    return options.hosts is not None or options.hostfile is not None


def list_named_hosts(options: LaunchOptions, facts: Facts) -> tuple[Host, ...]:
    """Return the hosts of `--hosts`, the host file or the allocation, or else this machine."""
    if options.chosen_hosts:
        return options.chosen_hosts
    uses_allocation = facts.launch_kind is LaunchKind.ALLOCATION
    if uses_allocation:
        hosts = slurm.list_allocated_hosts(options, facts)
    elif options.hosts is not None:
        hosts = parse_hosts(options.hosts)
    elif options.hostfile is not None:
        hosts = parse_hostfile(facts.files[options.hostfile], options.hostfile)
    else:
        hosts = (Host("localhost"),)
    first_host = hosts[0]
    hosts = select_hosts(hosts, options.include, options.exclude)
    # Drop the first host of LSF's host file under IBM's CSM, if it has one slot. That is the launch
    # node, which must not run workers.
    is_from_lsf = options.hostfile == facts.env.get("LSB_DJOB_HOSTFILE", "")
    if is_from_lsf and "CSM_ALLOCATION_ID" in facts.env and first_host.slots == 1:
        hosts = tuple(host for host in hosts if host.name != first_host.name) or hosts
    hosts = mark_local(hosts, facts.own_names)

    # In a per-node launch, use this machine's real name. "localhost" would mean nothing to the
    # other nodes.
    if facts.launch_kind is LaunchKind.PER_NODE and facts.own_names:
        hosts = (replace(hosts[0], name=facts.own_names[0]),)
    # Turn --nproc-per-node into this node's slots. Without slots, a role of the job file is spread
    # over the nodes only if it asks for devices or sets `nnodes`, or if the job sets `node_num`.
    if options.slurm_step and options.has_job and isinstance(options.nproc_per_node, int):
        hosts = (replace(hosts[0], slots=options.nproc_per_node),)
    # Treat even this node as remote, so that srun starts its agent, if the launcher's own task has
    # only a share of the node or cannot reach its GPUs.
    owns_only_a_share = uses_allocation and slurm.is_one_of_several_tasks(facts.env)
    lacks_gpus = uses_allocation and slurm_gpus.are_out_of_reach(facts)
    if options.launcher == "ssh" or owns_only_a_share or lacks_gpus:
        hosts = tuple(replace(host, local=False) for host in hosts)

    remote_names = ", ".join(host.name for host in hosts if not host.local)
    if remote_names and options.launcher == "local":
        raise ConfigError(f"--launcher local: this machine only, and it is not {remote_names}")
    return hosts


def load_job(options: LaunchOptions, facts: Facts) -> JobSpec:
    """Return the job that was built in Python, or else that of the file `--job`."""
    job = options.job
    if job is None:
        assert options.job_file is not None
        job_text = facts.files[options.job_file]
        job = read_job_with_overrides(job_text, options.job_file, options.overrides)
    if not options.driven and not any(role.driver for role in job.roles.values()):
        raise ConfigError(
            f"{options.job_file or job.name}: none of its roles is a driver, "
            "so the job would end at once; "
            "give one driver = true (.driver()), or drive it from a program with runtime.start(job)"
        )
    return job


def _choose_witness(
    options: LaunchOptions, named_hosts: Sequence[Host], facts: Facts
) -> Host | None:
    """Return the host of `--witness`, or None if there is none or it is lost."""
    if options.witness is None:
        return None
    witness, *others = mark_local(parse_hosts(options.witness, "--witness"), facts.own_names)
    if any(host.name == witness.name for host in named_hosts):
        raise ConfigError(
            f"--witness {witness.name}: is a host of the job already; name a host that runs no "
            "workers"
        )
    if others or len(named_hosts) < 2:
        raise ConfigError(
            f"--witness {options.witness}: is one more host, without workers, "
            "for a job of two hosts"
        )
    if witness.name in facts.lost:
        return None
    is_local = witness.local and options.launcher != "ssh"
    return replace(witness, spare=True, role=WITNESS, local=is_local)


def _select_hosts_with_workers(
    options: LaunchOptions, hosts: list[Host], facts: Facts
) -> list[Host]:
    """Return the hosts that the command line's single role uses, with their slots if known."""
    fewest_nodes, _ = options.nnodes or (1, 1)
    if fewest_nodes > len(hosts):
        may_hosts_join = options.join_timeout or facts.launch_kind is LaunchKind.PER_NODE
        if not may_hosts_join:
            raise ConfigError(_explain_too_few_hosts(options, fewest_nodes, hosts))
    if options.standalone and len(hosts) > 1:
        raise ConfigError(f"--standalone: is one host, but {len(hosts)} are named")
    if any(count_workers_on(options, host, facts) is None for host in hosts):
        # Keep all hosts for now. The worker counts of some are known only after the launcher has
        # connected to them.
        return hosts
    return keep_hosts_with_workers(options, hosts, distribute_workers(options, hosts, facts))


def _explain_too_few_hosts(options: LaunchOptions, fewest_nodes: int, hosts: list[Host]) -> str:
    names = ", ".join(host.name for host in hosts)
    if options.spares:
        names += ", beside --spares"
    noun = "hosts" if len(hosts) > 1 else "host"
    return (
        f"--nnodes {fewest_nodes}: found {len(hosts)} {noun} ({names}); name them with --hosts or "
        "--hostfile, or start this command on each with the same --rdzv-endpoint HOST:PORT"
    )


# The workers of a launch without a job file


def keep_hosts_with_workers(
    options: LaunchOptions, hosts: Sequence[Host], worker_counts: Sequence[int]
) -> list[Host]:
    """Return the hosts that get a worker.

    A host gets its worker count as its slots if it has none, or if its GPUs have limited them.
    """
    counts_gpus = options.nproc_per_node in ("gpu", "auto")
    return [
        replace(host, slots=count if counts_gpus else host.slots or count)
        for host, count in zip(hosts, worker_counts, strict=True)
        if count
    ]


def distribute_workers(options: LaunchOptions, hosts: Sequence[Host], facts: Facts) -> list[int]:
    """Return the number of workers for each host, according to `-n` and `--nproc-per-node`."""
    total = options.total
    nproc = options.nproc_per_node
    if total is None:
        return [_require_worker_count(options, host, facts) for host in hosts]
    if isinstance(nproc, int) and total % nproc:
        raise ConfigError(f"-n {total}: must be a multiple of --nproc-per-node {nproc}")

    if nproc is None and any(host.slots is None for host in hosts):
        # Spread the workers evenly, since there is no --nproc-per-node and some host's slots are
        # not known.
        share, remainder = divmod(total, len(hosts))
        return [share + 1] * remainder + [share] * (len(hosts) - remainder)

    # Fill the hosts in their order.
    counts = []
    unplaced_count = total
    for host in hosts:
        count = min(unplaced_count, _require_worker_count(options, host, facts))
        counts.append(count)
        unplaced_count -= count
    if unplaced_count:
        capacities = [f"{host.name} {count}" for host, count in zip(hosts, counts, strict=True)]
        raise ConfigError(
            f"-n {total}: there is room for {sum(counts)} workers ({', '.join(capacities)})"
        )
    return counts


def count_workers_on(options: LaunchOptions, host: Host, facts: Facts) -> int | None:
    """Resolve `--nproc-per-node` for one host. Return None if the host must be asked first."""
    nproc = options.nproc_per_node
    if isinstance(nproc, int):
        if host.slots is not None and nproc > host.slots:
            noun = "slots" if host.slots > 1 else "slot"
            raise ConfigError(f"--nproc-per-node {nproc}: host {host.name} has {host.slots} {noun}")
        return nproc
    if host.slots is not None and nproc not in ("gpu", "auto"):
        return host.slots
    if not host.local and host.name not in facts.probed:
        return None

    cpu_count, gpu_count = facts.probed.get(host.name, (facts.cpu_count, facts.gpu_count))
    if MASK_VARIABLE in options.env and gpu_count:
        gpu_count = len(parse_mask(options.env[MASK_VARIABLE]))
    if host.slots is not None:
        # Start at most one worker per GPU, since a scheduler's node file may list a slot for each
        # CPU core.
        return min(host.slots, gpu_count or host.slots)
    if nproc is None:
        # As in DeepSpeed, named hosts use all their GPUs. As in torchrun, the default is 1.
        uses_all_gpus = options.as_deepspeed or has_named_hosts(options)
        return gpu_count if gpu_count and uses_all_gpus else 1
    if nproc == "cpu":
        return cpu_count
    if nproc == "gpu" and not gpu_count:
        subject = "this machine" if host.local else f"host {host.name}"
        raise ConfigError(f"--nproc-per-node gpu: {subject} has no GPU (allowed: N, cpu, auto)")
    return gpu_count or cpu_count


def _require_worker_count(options: LaunchOptions, host: Host, facts: Facts) -> int:
    """Return the number of workers for a host that can no longer be asked what it has.

    Raise `ConfigError` if `--nproc-per-node` depends on that.
    """
    count = count_workers_on(options, host, facts) or host.slots
    if count is not None:
        return count
    if options.nproc_per_node is None:
        return 1  # Assume one worker, since a dry run does not ask the hosts what they have.
    raise ConfigError(
        f"--nproc-per-node {options.nproc_per_node}: the number of GPUs or cores of host "
        f"{host.name} is not known; give that host's slots, as in HOST:8"
    )
