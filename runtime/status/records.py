"""What is known of a job from outside: where it is, how it stands, how it ended. Pure records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from runtime.base.version import VERSION, describe_mismatch
from runtime.control.leader import VOTER_COUNT
from runtime.status.report import Outcome


class RemoteShell(NamedTuple):
    """How another host is reached: `words` before a shell's command run that there; `python` is to be its
    interpreter."""

    python: str
    words: tuple[str, ...]


class JobHost(NamedTuple):
    """One host of a job. `log_dir`: the job's own folder there; `process`: its agent's pid and
    `ProcessInfo.started`; `ranks`: (role, rank) of the workers that have run there."""

    name: str
    log_dir: str
    process: tuple[int, int] = (0, 0)
    ranks: tuple[tuple[str, int], ...] = ()
    way: RemoteShell | None = None
    machine: str = ""
    """The name that it has for itself."""
    job_dir: str = ""
    since: Mapping[str, int] = {}
    """By worker, its first attempt there, unless that is 0."""
    lost: bool = False
    joined: bool = False
    """It has a launcher of its own, and perhaps no sshd."""


class JobRecord(NamedTuple):
    """Where a job is. `started`: seconds since the epoch."""

    job_id: str
    name: str
    started: float
    hosts: tuple[JobHost, ...]
    peer: str
    """Process id of the agent that has the control plane, on the first host."""
    detached: bool = False
    shutdown_timeout_s: float = 10.0
    command: str = ""
    drain_timeout_s: float = 0.0
    is_open: bool = False
    """Hosts may join it that this record does not name."""
    version: str = VERSION
    """Of the package that runs it."""

    @property
    def can_move(self) -> bool:
        """Whether its master may be on another host than the first."""
        return self.is_open or len(self.hosts) >= VOTER_COUNT

    def describe_mismatch(self, host: str) -> str:
        """Return why this package cannot talk to the job's agent on `host`; "" if it can."""
        if self.version == VERSION:
            return ""
        mismatch = describe_mismatch(f"job {self.job_id} on {host}", self.version, "this program")
        return f"{mismatch}. Use the job's version; only logs and stop work with another one"

    @property
    def names(self) -> list[str]:
        """Of its hosts."""
        return [host.name for host in self.hosts]

    @property
    def roles(self) -> set[str]:
        return {role for host in self.hosts for role, _ in host.ranks}

    def host_of(self, role: str, rank: int, attempt: int) -> str | None:
        """Where that attempt of a worker has run. None: it began after this record was made."""
        stays = [
            (h.since.get(f"{role}-{rank}", 0), h.name)
            for h in self.hosts
            if (role, rank) in h.ranks
        ]
        return max((stay for stay in stays if stay[0] <= attempt), default=(0, None))[1]

    @property
    def log_dir(self) -> str:
        """The job's own folder on its first host."""
        return self.hosts[0].log_dir


class JobEnd(NamedTuple):
    """How a job ended, and when: seconds since the epoch."""

    outcome: Outcome
    at: float

    @property
    def code(self) -> int:
        return self.outcome.code

    @property
    def stage(self) -> str:
        return "failed" if self.code else "finished"


class MissingJob(NamedTuple):
    """In place of how a job ended. `stage`: "lost" or "unknown", as in `JobStatus`."""

    stage: str
    reason: str


class WorkerStatus(NamedTuple):
    """One planned worker. `state`: "starting", "running", "restarting", "exited" or "failed"."""

    name: str
    role: str
    rank: int
    host: str
    pid: int | None
    state: str
    exit_code: int | None
    restart_count: int
    last_heartbeat_s: float | None
    step: int | None
    stuck_s: float | None
    cause: str
    metrics: Mapping[str, float] = {}
    """The last value of each that it has reported."""


class HostStatus(NamedTuple):
    """One host of a job and its agent. `problem`: why nothing is known of it, "" where it answered."""

    host: str
    pid: int | None
    last_heartbeat_s: float | None
    problem: str = ""
    spare: bool = False
    master: bool = False
    witness: bool = False
    voter: bool = False


class JobStatus(NamedTuple):
    """One job. `stage`: "starting", "running", "stopping", "finished", "failed", "lost" (its control
    plane is gone without a word) or "unknown" (who could say that is out of reach); `since`: when that began,
    seconds since the epoch (0: unknown)."""

    stage: str
    exit_code: int | None
    restarts: int
    roles: dict[str, list[WorkerStatus]]
    job_id: str = ""
    name: str = ""
    started: float = 0.0
    since: float = 0.0
    hosts: tuple[HostStatus, ...] = ()
    reason: str = ""
    log_dir: str = ""
