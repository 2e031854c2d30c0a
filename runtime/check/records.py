"""Define the plain data of a check: what it has observed, and its findings."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

_RESULT_MARKER = "runtime-check-result "


class CheckStep(StrEnum):
    """Something that every worker of a job does and reports."""

    LIMITS = "limits"
    CALL = "call"
    SOFTWARE = "software"
    DEVICE = "device"
    TENSOR_CALL = "tensor_call"
    CHECKPOINT = "checkpoint"
    STORAGE = "storage"
    GROUP = "group"
    ALL_REDUCE = "all_reduce"
    WEIGHTS = "weights"
    WEIGHTS_DURING_ALL_REDUCE = "weights_during_all_reduce"


@dataclass(frozen=True)
class StepResult:
    """One worker's report of one step: its values, or its error."""

    step: str
    host: str
    rank: int
    values: dict[str, Any] = field(default_factory=dict)
    error: str = ""

    def to_line(self) -> str:
        """Encode the result as a line of the worker's output."""
        return _RESULT_MARKER + json.dumps(asdict(self)) + "\n"

    @classmethod
    def from_line(cls, line: str) -> StepResult | None:
        """Decode a line of a worker's output. Return None if it holds no result."""
        # Ignore what comes before the marker. That may be the launcher's prefix, or a line that a
        # library has left unfinished.
        _, _, text = line.partition(_RESULT_MARKER)
        try:
            return cls(**json.loads(text))
        except (TypeError, ValueError):
            return None


@dataclass(frozen=True)
class HostLimits:
    """The values of `CheckStep.LIMITS`. Sizes are bytes, and None is no limit."""

    shm_free: int
    memory: int
    cgroup_memory: int | None
    locked_memory: int | None
    descriptors: int
    """The hard limit of open files, up to which our processes raise their own."""
    rdma_devices: list[str]
    kernel: str
    variables: dict[str, str]
    rdma_gigabits: float = 0.0
    """The rate of the slowest active RDMA port, in Gb/s. It is 0 if there is none."""


@dataclass(frozen=True)
class Software:
    """The values of `CheckStep.SOFTWARE`. A version is "" where there is no such thing."""

    python: str
    torch: str
    cryptography_error: str
    """Why the package `cryptography` cannot encrypt large values, or "" if it can."""
    cuda: str
    nccl: str
    driver: str
    gpus: list[str]
    """The name and size of each GPU that torch can use."""
    gpu_memory: int
    """The total memory, in bytes, of the GPUs that torch can use."""
    launcher_gpus: int
    """How many GPUs the launcher counts, from the driver's device files."""
    installed_gpus: int
    """How many GPUs the launcher would count without `CUDA_VISIBLE_DEVICES`."""
    pci_gpus: int
    """How many NVIDIA GPUs are plugged in, whether or not a driver serves them."""
    mask: str | None
    cuda_error: str
    """Why torch has no GPU."""


@dataclass
class CheckJobRecord:
    """The results, the failure and the output of one job that `peer-runtime check` has run."""

    steps: tuple[CheckStep, ...]
    ranks: dict[str, int]
    """How many workers each host has."""
    results: list[StepResult] = field(default_factory=list)
    ended: bool = False
    failure: str = ""
    timed_out: bool = False
    group_stage: str = ""
    """Where the process group failed to form: "store", "gloo" or "nccl". Otherwise it is ""."""
    group_timed_out: bool = False
    """True if the process group gave up at its own time limit."""
    refused: dict[str, str] = field(default_factory=dict)
    """The hosts that the launcher could not use for this job, with the reason."""
    nccl_warning: str = ""
    """NCCL's last warning, unless a step has passed in spite of it. It often names the cause of a
    failure where torch's error does not."""
    output: list[str] = field(default_factory=list)
    """The last lines of the workers and the launcher, other than results."""

    def list_results(self, step: CheckStep, host: str) -> list[StepResult]:
        """Return what the workers of one host have reported of a step."""
        return [result for result in self.results if result.step == step and result.host == host]

    def find_values(self, step: CheckStep, host: str) -> dict[str, Any] | None:
        """Return the values of the first worker of the host that has passed the step."""
        for result in self.list_results(step, host):
            if not result.error:
                return result.values
        return None

    def has_finished(self, step: CheckStep) -> bool:
        """Return whether all workers of all hosts have reported a step."""
        return sum(result.step == step for result in self.results) >= sum(self.ranks.values())

    @property
    def passed(self) -> bool:
        """Return whether the job has ended without any error."""
        has_errors = any(result.error for result in self.results)
        return self.ended and not self.failure and not has_errors


@dataclass(frozen=True)
class Versions:
    """The versions that a host reports before any job runs. `torch` is "" if it has none."""

    python: str
    torch: str
    package: str


@dataclass
class HostRecord:
    """The observations about one host."""

    name: str
    way: str
    """How it is reached: "local", "ssh" or "srun"."""
    slots: int | None = None
    reached: bool | None = None
    """None until the login has succeeded or failed."""
    refusal: str = ""
    """Why a launch would not use this host."""
    versions: Versions | None = None
    inspection: CheckJobRecord | None = None
    all_reduce: CheckJobRecord | None = None

    @property
    def usable(self) -> bool:
        """Return whether jobs can be started on this host."""
        return not self.refusal and self.versions is not None and bool(self.versions.torch)

    @property
    def limits(self) -> HostLimits | None:
        """Return the host's limits, if a worker has reported them."""
        values = self.inspection and self.inspection.find_values(CheckStep.LIMITS, self.name)
        return HostLimits(**values) if values else None

    @property
    def software(self) -> Software | None:
        """Return what torch finds on the host, if a worker has reported that."""
        values = self.inspection and self.inspection.find_values(CheckStep.SOFTWARE, self.name)
        return Software(**values) if values else None


@dataclass
class Survey:
    """All that `peer-runtime check` has observed so far, on each host and between hosts."""

    hosts: list[HostRecord]
    calls_between: CheckJobRecord | None = None
    all_reduce_between: CheckJobRecord | None = None
    storage: CheckJobRecord | None = None


class Status(StrEnum):
    """The outcome of one check. Only `FAILED` changes the exit code."""

    FAILED = "failed"
    WARNING = "warning"
    OK = "ok"
    SKIPPED = "skipped"


class Check(StrEnum):
    """The rows of the table, in their order."""

    SSH = "ssh"
    VERSIONS = "versions"
    CUDA = "CUDA"
    GPUS = "GPUs"
    DEVICE = "matmul"
    CALL = "call"
    TENSOR_CALL = "tensor in a call"
    CHECKPOINT = "checkpoint"
    ALL_REDUCE = "all-reduce in a host"
    WEIGHTS = "weights in a host"
    CALL_BETWEEN = "call between hosts"
    ALL_REDUCE_BETWEEN = "all-reduce between hosts"
    WEIGHTS_BETWEEN = "weights between hosts"
    STORAGE = "storage"
    SHM = "/dev/shm"
    MEMORY = "memory"
    LOCKED_MEMORY = "locked memory"
    DESCRIPTORS = "descriptors"
    OTHERS = "other checks"


@dataclass(frozen=True)
class Finding:
    """The outcome of one check on one host.

    A measured number stands apart from `text`, so that hosts that differ only in it share a row.
    """

    check: Check
    host: str
    status: Status
    text: str
    advice: str = ""
    value: float | None = None
    unit: str = ""
