"""The one place that knows which node this process runs: what public objects without arguments use.

`RoleGroup("actor")`, `barrier("x")` or `@rpc` in a user's script name no connection; they find it here.
The composition (`worker/node.py`) installs it when it starts and removes it when it closes. Apart from this
slot, and the list of declared functions in `method.py`, no module of the package has state of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from runtime.calls.directory import Directory as Directory
from runtime.calls.directory import PeerAddress as PeerAddress
from runtime.calls.method import set_export_listener
from runtime.errors import MisuseError
from runtime.job import ActorInfo

if TYPE_CHECKING:
    import asyncio

    from runtime.calls.endpoint import Endpoint


@dataclass
class Context:
    """The running node of this process."""

    loop: asyncio.AbstractEventLoop
    endpoint: Endpoint
    directory: Directory
    control: Any = None
    """`control.client.ControlClient`; typed loosely since control stands above this layer."""
    before_leaving: list[Callable[[], Coroutine[Any, Any, None]]] = field(default_factory=list)
    """On the loop: what a process whose program has returned sees through, unless nobody else is left."""


_OUTSIDE = "this process is not part of a job: start it with `python -m runtime.launch script.py`, or use runtime.start(job)"


class _Slot:
    current: Context | None = None
    starter: Callable[[], None] | None = None
    absent: str = _OUTSIDE
    held: Any = None
    identity: Any = None


_slot = _Slot()


def install(context: Context | None) -> None:
    """Make `context` the process's own; None removes it. Functions declared with `@rpc(export=True)`
    are exposed by it, also those of modules that are imported later."""
    _slot.current = context
    set_export_listener(context.endpoint.export_function if context is not None else None)


def get_installed() -> Context | None:
    """The running node of this process, or None."""
    return _slot.current


def start_on_first_use(starter: Callable[[], None] | None, absent: str = _OUTSIDE) -> None:
    """Call `starter` when `get_current` is first asked for and no node runs: it must start one and
    install its context. None: there is none to start, and `absent` says why."""
    _slot.starter, _slot.absent = starter, absent


def set_unclaimed_spec(spec: Any) -> None:
    """Keep what this process was started as (a `plan.plan.WorkerSpec`) for a node that the program
    makes itself; None: it may not make one (any more)."""
    _slot.held = spec


def get_unclaimed_spec() -> Any:
    """What `set_unclaimed_spec` kept; None in a process that has no node to make."""
    return _slot.held


def set_identity(spec: Any) -> None:
    """Keep who this process is in its job (a `plan.plan.WorkerSpec`), whether or not its node runs."""
    _slot.identity = spec


def get_identity() -> Any:
    """What `set_identity` kept; None outside of a job."""
    return _slot.identity


def get_current() -> Context:
    """The running node of this process, started now where it starts on first use; `MisuseError`
    outside of a job."""
    if _slot.current is None and _slot.starter is not None:
        _slot.starter()
    if _slot.current is None:
        raise MisuseError(_slot.absent)
    return _slot.current


def fetch_roles(wanted: str) -> Mapping[str, list[ActorInfo]]:
    """The job's actors by role. The master is asked if the role `wanted` is not known, unless that would block the loop."""
    here = get_current()
    if (
        wanted not in here.directory.roles()
        and here.control
        and not here.endpoint.mailbox.is_loop_thread()
    ):
        from runtime.base import futures  # It imports asyncio, which a script may never need.

        futures.run(here.control.refresh(), here.loop)
    return here.directory.roles()
