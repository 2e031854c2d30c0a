"""Judge the logins, versions, GPUs and limits of hosts. This module does no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial

from runtime.base.text.phrases import GIB, format_count
from runtime.check.records import Check, Finding, HostLimits, HostRecord, Software, Status
from runtime.plan.devices import parse_mask

_MIN_FREE_SHM_BYTES = GIB // 2
"""The free /dev/shm below which the check warns: half of NVIDIA's `--shm-size=1g` for
containers."""
_MAX_ENGINES = 64
"""The check advises room in /dev/shm for an engine on each GPU of other hosts, up to so many."""
_MIN_FILE_DESCRIPTOR_LIMIT = 4096
_DESCRIPTORS_PER_HOST = 16
"""The master, which may move to any host, needs about ten for each host of eight ranks."""

_LOGIN_ADVICE = {
    "local": "This machine cannot start an agent. Look at its load and at `ulimit -a`.",
    "ssh": (
        "`ssh HOST true` must work without a question. --ssh-args, --ssh-port and --ssh-config "
        "pass options to ssh, and --connect-timeout gives it more time."
    ),
    "srun": "`srun --overlap --nodes=1 --nodelist=HOST true` must work in this allocation.",
}
_SAME_ENVIRONMENT_ADVICE = (
    "Every host needs the working directory, and the same Python, torch and peer-runtime as this "
    "machine. Install them there, or name another interpreter with --python."
)
_CRYPTOGRAPHY_ADVICE = (
    "Large values between hosts fall back to ZeroMQ, which encrypts them more slowly, on one "
    "thread. Run `pip install --upgrade cryptography` there."
)
_CPU_BUILD_ADVICE = "Install a build of torch with CUDA; pytorch.org/get-started has the command."
_GPU_DRIVER_ADVICE = (
    "Run `nvidia-smi` there. The CUDA version that it shows must have at least the major number of "
    "torch's: update the driver, or install a torch for an older CUDA. Reboot after an update."
)
_NO_GPU_ACCESS_ADVICE = (
    "Run `nvidia-smi` there. Load the driver, give the container GPUs (`docker run --gpus all`), "
    "or ask Slurm for them (--gpus-per-node). To check without GPUs, add -x CUDA_VISIBLE_DEVICES=."
)
_MISSING_GPU_ADVICE = (
    "Compare `nvidia-smi -L` and CUDA_VISIBLE_DEVICES there, and look for Xid errors in `dmesg`."
)


def judge_hosts(hosts: Sequence[HostRecord]) -> Iterator[Finding]:
    """Judge each host by itself, and against what most hosts have."""
    all_software = [host.software for host in hosts]
    with_gpus = [software for software in all_software if software and software.gpus]
    for host, software in zip(hosts, all_software, strict=True):
        if host.reached is not None:
            yield _judge_login(host)
        if host.reached:
            yield _judge_versions(host)
        if not host.usable:
            yield Finding(Check.OTHERS, host.name, Status.SKIPPED, "no job was started there")
        if software is not None:
            yield _judge_cuda(host.name, software, with_gpus)
            yield _judge_gpus(host, software, with_gpus)
        limits = host.limits
        if limits is not None:
            yield _judge_shm(host.name, limits, software, with_gpus)
            yield _judge_memory(host.name, limits, software.gpu_memory if software else 0)
            yield _judge_locked_memory(host.name, limits)
            yield _judge_file_descriptor_limit(host.name, limits, len(hosts))


def _judge_login(host: HostRecord) -> Finding:
    finding = partial(Finding, Check.SSH, host.name)
    if not host.reached:
        return finding(Status.FAILED, host.refusal, _LOGIN_ADVICE[host.way])
    if host.way == "local":
        return finding(Status.OK, "not needed for this machine")
    return finding(Status.OK, f"reached by {host.way}")


def _judge_versions(host: HostRecord) -> Finding:
    """Judge whether a host has Python, torch and this package as a job needs them."""
    finding = partial(Finding, Check.VERSIONS, host.name)
    if host.refusal or host.versions is None:
        return finding(Status.FAILED, host.refusal, _SAME_ENVIRONMENT_ADVICE)
    if not host.versions.torch:
        return finding(Status.FAILED, "torch is not installed", "Run `pip install torch` there.")
    # Prefer the versions that the workers have reported. With --python, this machine's agent runs
    # another interpreter than its workers.
    known = host.software or host.versions
    text = f"Python {known.python}, torch {known.torch}, peer-runtime {host.versions.package}"
    if host.software is not None and host.software.cryptography_error:
        text += f"; {host.software.cryptography_error}"
        return finding(Status.WARNING, text, _CRYPTOGRAPHY_ADVICE)
    return finding(Status.OK, text)


def _judge_cuda(host: str, software: Software, with_gpus: Sequence[Software]) -> Finding:
    """Compare a host's CUDA, NCCL and driver with those of most hosts that have GPUs."""
    finding = partial(Finding, Check.CUDA, host)
    text = f"CUDA {software.cuda or 'none'}, NCCL {software.nccl or 'none'}"
    text += f", driver {software.driver or 'none'}"
    if not software.gpus:
        return finding(Status.OK, text)
    if not software.nccl:
        return finding(Status.FAILED, text, "Install a build of torch that has NCCL.")

    cuda, nccl = _find_most_common([(other.cuda, other.nccl) for other in with_gpus])
    if (software.cuda, software.nccl) != (cuda, nccl):
        text += f"; other hosts have CUDA {cuda}, NCCL {nccl}"
        return finding(Status.FAILED, text, "Install the same build of torch on all hosts.")
    driver = _find_most_common([other.driver for other in with_gpus])
    if software.driver != driver:
        text += f"; other hosts have driver {driver}"
        advice = "If only these hosts fail or are slow, give them the driver of the others."
        return finding(Status.WARNING, text, advice)
    return finding(Status.OK, text)


def _judge_gpus(host: HostRecord, software: Software, with_gpus: Sequence[Software]) -> Finding:
    """Compare the GPUs that torch can use with the driver's, the slots and the other hosts."""
    if not software.gpus:
        return _judge_no_gpus(host.name, software, others_have_gpus=bool(with_gpus))

    finding = partial(Finding, Check.GPUS, host.name)
    count = len(software.gpus)
    text = _describe_gpus(software.gpus)
    if count < software.launcher_gpus:
        text += f", but the driver has {software.launcher_gpus}"
        return finding(Status.FAILED, text, _MISSING_GPU_ADVICE)
    if host.slots is not None and count < host.slots:
        text += f", but the host is given {host.slots} slots"
        advice = f"NCCL needs a GPU for each rank, so give fewer slots. {_MISSING_GPU_ADVICE}"
        return finding(Status.FAILED, text, advice)
    if count > software.launcher_gpus and host.slots is None:
        text += f", but the launcher counts {software.launcher_gpus}"
        return finding(Status.WARNING, text, f"Say how many there are: --hosts HOST:{count}.")

    usual = _find_most_common(
        [(len(other.gpus), _describe_gpus(other.gpus)) for other in with_gpus]
    )
    if text != usual[1]:
        text += f"; other hosts have {usual[1]}"
        return finding(
            Status.WARNING, text, f"Jobs run on unequal hosts, too. {_MISSING_GPU_ADVICE}"
        )
    return finding(Status.OK, text)


def _judge_no_gpus(host: str, software: Software, others_have_gpus: bool) -> Finding:
    """Judge whether it is intended that torch finds no GPU on a host."""
    finding = partial(Finding, Check.GPUS, host)
    if software.launcher_gpus:
        text = (
            f"the host has {software.launcher_gpus}, but torch can use none: {software.cuda_error}"
        )
        return finding(
            Status.FAILED, text, _GPU_DRIVER_ADVICE if software.cuda else _CPU_BUILD_ADVICE
        )
    if software.pci_gpus and software.mask is None:
        text = f"the host has {software.pci_gpus}, but no driver gives this job access to them"
        return finding(Status.FAILED, text, _NO_GPU_ACCESS_ADVICE)

    text = "none"
    if software.mask is not None:
        text += f" with CUDA_VISIBLE_DEVICES={software.mask}"
    # Fail only if the mask names GPUs. An empty mask, or -1, is the usual way to ask for none.
    if software.installed_gpus and parse_mask(software.mask or ""):
        advice = "Unset CUDA_VISIBLE_DEVICES, or name GPUs that exist. They are numbered from 0."
        return finding(Status.FAILED, f"{text}, but the host has {software.installed_gpus}", advice)
    if others_have_gpus:
        return finding(Status.WARNING, f"{text}, but other hosts have some", _MISSING_GPU_ADVICE)
    return finding(Status.OK, f"{text}, so the check uses the CPU and gloo")


def _describe_gpus(gpus: Sequence[str]) -> str:
    return ", ".join(f"{count} x {name}" for name, count in sorted(Counter(gpus).items()))


def _find_most_common[T](values: Sequence[T]) -> T:
    """Return the most common value. Of equally common ones, take the greatest, or the newest."""
    counts = Counter(values)
    return max(counts, key=lambda value: (counts[value], value))


def _judge_shm(
    host: str, limits: HostLimits, software: Software | None, with_gpus: Sequence[Software]
) -> Finding:
    """Judge the room in /dev/shm, of which weight sync by NCCL needs the most."""
    finding = partial(Finding, Check.SHM, host, value=limits.shm_free / GIB, unit="GiB free")
    text = ""
    needed_bytes = _MIN_FREE_SHM_BYTES
    need = "NCCL and the workers of a DataLoader need room there."
    if software is not None and software.gpus and software.nccl:
        # When weights are sent, the trainer on each GPU keeps one NCCL communicator for each
        # receiving engine on another host.
        bytes_per_engine = len(software.gpus) * _get_communicator_shm_bytes(software.nccl)
        fitting_engines = format_count(limits.shm_free // bytes_per_engine, "engine")
        text = f"room to send weights to {fitting_engines} on other hosts"
        other_gpus = sum(len(other.gpus) for other in with_gpus) - len(software.gpus)
        engines = min(other_gpus, _MAX_ENGINES)
        if engines * bytes_per_engine > needed_bytes:
            needed_bytes = engines * bytes_per_engine
            need = (
                f"If trainers on this host send weights, NCCL takes {bytes_per_engine >> 20} MiB "
                f"there for each engine on another host, and there are GPUs for {engines}."
            )

    if limits.shm_free >= needed_bytes:
        return finding(Status.OK, text)
    advised_gib = math.ceil((needed_bytes + _MIN_FREE_SHM_BYTES) / GIB)
    advice = (
        f"{need} Give it {advised_gib} GiB or more: `docker run "
        f"--shm-size={max(advised_gib, 16)}g`, or in Kubernetes an emptyDir with `medium: Memory` "
        "at /dev/shm."
    )
    return finding(Status.WARNING, text, advice)


def _get_communicator_shm_bytes(nccl_release: str) -> int:
    """Return what a communicator takes of /dev/shm, as measured with NCCL 2.30.7 and 2.32.3."""
    version = tuple(map(int, nccl_release.split(".")[:2]))
    return (33 if version <= (2, 30) else 66) << 20


def _judge_memory(host: str, limits: HostLimits, gpu_memory: int) -> Finding:
    """Warn if a cgroup allows less memory than a save of the GPUs' state would need."""
    if limits.cgroup_memory is None:
        size = limits.memory / GIB
        return Finding(Check.MEMORY, host, Status.OK, "no cgroup limit", value=size, unit="GiB")

    finding = partial(Finding, Check.MEMORY, host, value=limits.cgroup_memory / GIB, unit="GiB")
    if limits.cgroup_memory >= gpu_memory:
        return finding(Status.OK, "limited by a cgroup")
    advice = (
        "A save copies the state of all ranks into shared memory, which counts against this limit. "
        "For a large model, raise the container's memory or Slurm's --mem."
    )
    return finding(Status.WARNING, "limited by a cgroup to less than the GPUs hold", advice)


def _judge_locked_memory(host: str, limits: HostLimits) -> Finding:
    """Warn if locked memory is limited on a host that has RDMA devices."""
    if limits.locked_memory is None:
        return Finding(Check.LOCKED_MEMORY, host, Status.OK, "unlimited")

    size = limits.locked_memory / 2**20
    finding = partial(Finding, Check.LOCKED_MEMORY, host, value=size, unit="MiB")
    if not limits.rdma_devices:
        return finding(Status.OK, "no RDMA device needs more")
    advice = (
        "InfiniBand and RoCE lock their buffers. Set `memlock unlimited` in "
        "/etc/security/limits.conf, or use `docker run --ulimit memlock=-1`."
    )
    return finding(Status.WARNING, "limited, and the host has RDMA devices", advice)


def _judge_file_descriptor_limit(host: str, limits: HostLimits, host_count: int) -> Finding:
    finding = partial(Finding, Check.DESCRIPTORS, host, value=limits.descriptors, unit="a process")
    needed = max(_MIN_FILE_DESCRIPTOR_LIMIT, _DESCRIPTORS_PER_HOST * host_count)
    if limits.descriptors >= needed:
        return finding(Status.OK, "")
    advice = (
        "A large job needs one for each connection and each shared buffer. Raise the hard limit of "
        "`ulimit -n` to 65536: set `hard nofile` in /etc/security/limits.conf, or use "
        "`docker run --ulimit nofile=65536`."
    )
    return finding(Status.WARNING, "", advice)
