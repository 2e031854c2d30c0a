"""Declare what a program and the workers of its group exchange, apart from the user's own calls.

They travel as arguments and results of the methods that are named here. `group_worker.py` and
`step_gate.py` have the handlers.
"""

from __future__ import annotations

from msgspec import field

from runtime.base.messages import Payload
from runtime.calls.method import RESERVED_PREFIX

LOAD_METHOD = "group.load"
CREATE_METHOD = "group.create"
JOIN_METHOD = "group.join"
INSPECT_METHOD = RESERVED_PREFIX + "group.inspect"
USAGE_METHOD = RESERVED_PREFIX + "group.usage"


class GroupSettings(Payload):
    """The options of a group and its cluster that all its workers need."""

    backend: str | None = None
    """With "nccl" or "gloo", the workers form a process group after their constructors."""
    monitor_memory: bool = False
    env_vars: dict[str, str] = field(default_factory=dict)
    rank_based_gpu_selection: bool = False
    compression: str | None = None
    """How `ddp` compresses gradients: "bf16", "fp16" or "powersgd"."""


class WorkerSetup(Payload):
    """What one worker needs to know of its place. The last three are for `configure_worker`."""

    env: dict[str, str]
    gpu: str | None
    """The worker's own GPU, as `CUDA_VISIBLE_DEVICES` names it."""
    num_gpus: int | float
    num_gpus_per_node: int
    bundle_indices: tuple[int, list[int]] | None
    """In the first of some tied workers, their node and their bundles."""


class GroupSetup(Payload):
    """The argument of `LOAD_METHOD`, which is the same for all ranks."""

    settings: GroupSettings
    workers: list[WorkerSetup]
    """The setup of each rank."""
    shares_gpus: bool
    """Whether two of the workers have the same GPU."""


class InspectAnswer(Payload):
    """The answer of `INSPECT_METHOD`: the call that has been running for longest."""

    has_process_group: bool
    """Whether the worker is in a process group, or is joining one."""
    busy_s: float | None = None
    """How long the call has been running. None means that the worker is idle."""
    stack: str = ""


class WorkerUsage(Payload):
    """The answer of `USAGE_METHOD`. The GPU's memory is what torch has reserved."""

    cpu_percent: float
    memory_bytes: int
    peak_memory_bytes: int
    gpu_memory_bytes: int
    peak_gpu_memory_bytes: int


class StepReport(Payload):
    """What a worker in a process group says about one step."""

    is_running: bool
    collectives: dict[str, int]
    """How many collectives the step has begun so far, in each process group."""


class PauseAnswer(Payload):
    """A worker's answer to the request not to begin a step that was cancelled."""

    has_process_group: bool
    has_begun: bool
    """Whether the step has begun already, so that the pause comes too late."""
