"""Declare a *look*: what the workers of a job are doing at one moment, as their agents see it.

The manual and the hang report call a look a sample.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field

from runtime.base.messages import Payload
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.worker_state import ThreadStack, WorkerState

ProcessState = Literal["running", "asleep", "stopped", "in the kernel", "gone"]
StackSource = Literal["watcher", "py-spy", "signal", "none"]


class WorkerActivity(Payload):
    """What an agent knows about a worker without disturbing it.

    *Progress* is a new step, a completed collective, a served call, a moved queue item or an
    acknowledged shard.
    """

    name: str
    role: str
    rank: int
    host: str
    pid: int
    incarnation: int = 0
    age_s: float = 0.0
    """How long the process has been running."""
    step: int | None = None
    step_age_s: float | None = None
    """How long ago the step has changed."""
    step_time_s: float | None = None
    """How long a step usually takes."""
    idle_s: float | None = None
    """How long ago the worker has made progress. It is None before the first progress."""
    work_idle_s: float | None = None
    """How long ago the worker has started, or got on with its own work. None means `idle_s`.

    Served calls do not count here, and nor do the queue items of a worker that reports steps.
    """
    usual_gap_s: float = 0.0
    """The usual time between two signs of progress."""
    longest_gap_s: float = 0.0
    """The longest time between two signs of progress, outside of phases and after the start."""
    pulse_age_s: float | None = None
    """How long ago the watcher has run. It is None if the worker has no watcher."""
    output_age_s: float | None = None
    """How long ago the worker has printed something, if that is known."""
    is_waiting: bool = False
    phase: str = ""
    phase_s: float = 0.0
    """How long the worker has been in `phase`."""
    phase_timeout_s: float | None = None
    cpu_percent: float = 0.0
    """The recent CPU use of the process. 100 is one core."""
    memory_bytes: int = 0
    waiting_for: str = ""
    """What the worker was waiting for at its last pulse. It is "" if that pulse is old."""
    progress_count: int = 0
    """In how many of the agent's samples, about one a second, the worker had made progress.

    The collectives of a set-up, such as DDP's constructor, give only a few. The end of a phase is
    not counted here.
    """
    collectives_done: int = 0
    has_process_group: bool = False
    calls_served: int = 0
    items_moved: int = 0
    serving_s: float | None = None
    """How long ago the oldest unanswered call arrived, or None if there is no such call."""
    held_bytes: int = 0
    """The size of the values that the worker holds for futures."""
    serving_method: str = ""
    """The method of the oldest unanswered call."""
    server_address: tuple[str, int] | None = None
    """The IP address and the port, if the worker is a server that has become ready."""
    unanswered_s: float = 0.0
    """For how long that server has left its health checks without an answer."""
    queue_drops: str = ""
    """How many items a queue of the worker has dropped, in words, or "" if none has."""
    weights_backend: tuple[str, str] = ("", "")
    barrier_wait_s: float = 0.0
    """How long the process has waited at `runtime.barrier`, in sum."""
    barriers_passed: int = 0


class ChildLook(Payload):
    """A process that a worker has started, such as a DataLoader's worker or vLLM's engine."""

    pid: int
    name: str
    process_state: ProcessState
    cpu_percent: float = 0.0
    stacks: tuple[ThreadStack, ...] = ()
    stack_problem: str = ""
    """Why there are no stacks."""
    kernel_function: str = ""
    """Where the process sleeps in the kernel (its "wchan"), if it is stopped or in the kernel."""
    io_bytes: int = 0
    """How many bytes the process has read and written since its start."""


class WorkerLook(Payload):
    """One worker at one moment."""

    activity: WorkerActivity
    process_state: ProcessState
    kernel_function: str = ""
    """Where the process sleeps in the kernel (its "wchan"), if it is stopped or in the kernel."""
    state: WorkerState = field(default_factory=WorkerState)
    """The watcher's answer. Without one, it has only stacks, or nothing."""
    stack_source: StackSource = "none"
    """Where the stacks come from. Anything but "watcher" means that the watcher gave no answer."""
    stack_problem: str = ""
    """Why there are no stacks."""
    children: tuple[ChildLook, ...] = ()
    are_children_missing: bool = False
    """Whether the children were asked for, but could not be listed in time."""
    io_bytes: int = 0
    """How many bytes the process has read and written since its start."""
    connections: tuple[tuple[str, int], ...] = ()
    """The other ends of its and its children's TCP connections, in jobs with servers."""


class JobLook(Payload):
    """All workers of a job at one moment. A program that is attached to the job is not in it."""

    workers: list[WorkerLook]
    silent_hosts: dict[str, list[str]] = field(default_factory=dict)
    """The names of the workers on each host whose agent has not answered."""
    exited: list[str] = field(default_factory=list)
    """The names of the workers that have ended, and are not being started again."""
    roles: dict[str, RoleState] = field(default_factory=dict)
    """The state of each role, or nothing if the master has not told it."""
