"""The one job that all clusters of a program share, and the questions to its master and agents."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from runtime.api import run
from runtime.base import program
from runtime.calls import context
from runtime.control.public import run_with_client
from runtime.errors import MisuseError
from runtime.job import OpenJob
from runtime.plan import by_value

lock = threading.RLock()
"""Held while the job is started or ended, and while a group gets its name."""
clusters: list[Any] = []
"""The `Bundles` of all clusters that have them, or wait for them."""
_started: list[run.Run] = []
_other_users: set[object] = set()
_AGENT_S = 10.0


def join(hosts: str | Sequence[str] | None, options: Mapping[str, Any]) -> None:
    """Start the job, unless this program has one."""
    if (spec := context.get_identity()) is None:
        if clusters:
            raise MisuseError(
                "the job of this program's clusters has ended: shut them down before making a new one"
            )
        _started[:] = [run.start(OpenJob(program.find_name(), {}), hosts, **options)]
    elif spec.entry.target.startswith(("runtime.cluster.", "runtime.dataflow.")):
        raise MisuseError(
            'a worker of a group or pipeline would start one itself; if its module does that, put it under `if __name__ == "__main__":`'
        )
    by_value.enable(program=True)


def list_supervisors() -> list[Any]:
    """Return the `GroupSupervisor` of each group that has not ended."""
    return [supervisor for bundles in list(clusters) for supervisor in bundles.supervisors]


def end_if_unused(error: BaseException | None = None) -> None:
    """End the job that `join` has started, if no cluster needs it."""
    if _started and not clusters and not _other_users and threading.main_thread().is_alive():
        _started.pop().__exit__(None, error, None)


@contextmanager
def use(hosts: str | Sequence[str] | None, options: Mapping[str, Any]) -> Iterator[None]:
    """The job, for the time of a block."""
    with lock:
        join(hosts, options)
        _other_users.add(user := object())
    try:
        yield
    except Exception as error:
        if not threading.main_thread().is_alive():  # the program has ended without waiting
            program.fail_at_exit(str(error))
        raise
    finally:
        with lock:
            _other_users.remove(user)
            end_if_unused(sys.exception())


def ask(op: str, *, timeout: float | None = None, **values: Any) -> Any:
    """Ask the master's machine "membership", and wait for the answer."""
    message = {"op": op, **values}
    return run_with_client(
        lambda client: client.ask("membership", message, timeout), "asyncio.to_thread"
    )


def get_agent_address(node: Mapping[str, Any]) -> context.PeerAddress:
    return context.PeerAddress(node["agent"], node["address"], "@agent", host=node["name"])


def ask_agent(agent: context.PeerAddress, method: str, *args: Any) -> Any:
    async def call(_: object) -> Any:
        return await context.get_current().endpoint.call(
            agent, f"agent.{method}", args, timeout=_AGENT_S
        )

    return run_with_client(call, "asyncio.to_thread")
