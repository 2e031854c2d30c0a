"""Part of a plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from runtime.job import (
    ActorInfo,
    Entry,
    JobSpec,
)


@dataclass(frozen=True)
class WorkerSpec:
    """What the agent tells one worker process at its start; complete, plain data.

    `env` is the whole environment of the worker (inherited ones included). `actors` are all planned
    actors of the job. `peer` ("trainer-0.3f2a90c1") and `address` ("ipc:///…/t0.3f2a90c1") are where this
    process must listen; `agent_peer`/`agent_address` is the control plane. `start_timeout_s` bounds the
    start of the worker's node, and its `teardown`. `arena` is an `ArenaSpec` (`transport/arena.py`).

    Of a job of several hosts: `host_address` is the IP address to listen on beside `address` ("": none),
    `agent_host` the host of the control plane, `security` a `transport.security.Security`, `accept_from` the
    addresses that may connect, `port_range` (low, high) where ports are to lie.
    """

    job_id: str
    job: JobSpec
    info: ActorInfo
    entry: Entry
    env: Mapping[str, str]
    actors: tuple[ActorInfo, ...]
    peer: str
    address: str
    agent_peer: str
    agent_address: str
    agent_pid: int
    incarnation: int
    workdir: str
    error_file: str
    preload: tuple[str, ...] = ()
    init_process_group: bool = False
    node_check: bool = False
    transport: Literal["auto", "zmq"] = "auto"
    arena: tuple[str, int, int] | None = None
    shutdown_timeout_s: float = 10.0
    start_timeout_s: float = 600.0
    host_address: str = ""
    agent_host: str = ""
    security: tuple[bytes, bytes, frozenset[bytes]] | None = field(default=None, repr=False)
    accept_from: tuple[str, ...] = ()
    port_range: tuple[int, int] | None = None
    path: tuple[str, ...] = ()
    """The `shipping.get_import_path` of the program that has started the job."""
    home: tuple[str, str, float] | None = None
    """If the master can move: this host's agent, which tells where to, its address, and the heartbeat timeout."""
    version: int = 0
    """Of the control plane's news that `actors` are from."""
    lost: tuple[str, ...] = ()
    """The processes that had been declared lost by that version."""
