"""Start and end the one job that all clusters and pipelines of a program share.

A program that is already part of a job uses that one. Otherwise its first cluster or pipeline
starts a job, and the last one ends it.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from runtime.agent import peer_messages
from runtime.api import run
from runtime.base.logs import warn_once
from runtime.base.messages import Request, decode_answer, encode
from runtime.base.user_program import ending, program
from runtime.calls import context
from runtime.calls.discovery.directory import PeerAddress
from runtime.control.membership.records import JobNode
from runtime.control.public import run_with_client
from runtime.errors import MisuseError, join_names
from runtime.job import OpenJob
from runtime.plan import by_value

log = logging.getLogger(__name__)

_AGENT_TIMEOUT_S = 10.0
_BUILTIN_ENTRY_PREFIXES = ("runtime.cluster.", "runtime.dataflow.")
"""The packages whose entries run in the workers of groups and of pipelines."""

lock = threading.RLock()
"""Held while the job is started or ended, and while a group is added or removed."""
clusters: list[Any] = []
"""The `Bundles`, or resource reservations, of each cluster that holds or awaits them in this job.
"""
_started_run: run.Run | None = None
"""The job, if this module has started it."""
_started_options: Mapping[str, Any] = {}
"""The options with which this module has started its last job."""
_open_use_blocks: set[object] = set()
"""One token for each open `with use(...)` block. The job is not ended while there is any."""


def join(hosts: str | Sequence[str] | None, options: Mapping[str, Any]) -> None:
    """Start a job on `hosts`, unless this program is part of one. `options` are for `start`."""
    global _started_run, _started_options
    spec = context.get_identity()
    if spec is None:
        if clusters:
            raise MisuseError(
                "the job of this program's clusters has ended: shut them down before making a new "
                "one"
            )
        _started_run = run.start(OpenJob(program.find_name(), {}), hosts, **options)
        _started_options = options
    elif spec.entry.target.startswith(_BUILTIN_ENTRY_PREFIXES):
        raise MisuseError(
            "a worker of a group or pipeline tries to start another group or pipeline. If its "
            'module does that on import, put that code under `if __name__ == "__main__":`'
        )
    unused = [name for name, value in options.items() if _started_options.get(name) != value]
    if unused:
        warn_once(
            log,
            f"{join_names(unused)}: no effect, since this program has a job already. Give "
            "such options to the launcher, or to the program's first cluster or pipeline",
        )
    by_value.enable(program=True)


def end_if_unused(error: BaseException | None = None) -> None:
    """End the job that `join` has started, if nothing uses it. With `error` it counts as failed."""
    global _started_run
    if _started_run is None or clusters or _open_use_blocks:
        return
    # End the job here only while the main thread is alive. Once that thread has ended, the job's
    # own exit handler ends the job.
    if threading.main_thread().is_alive():
        ending_run = _started_run
        _started_run = None
        ending_run.__exit__(None, error, None)


@contextmanager
def use(hosts: str | Sequence[str] | None, options: Mapping[str, Any]) -> Iterator[None]:
    """Start a job unless this program has one, and keep it running during a `with` block."""
    token = object()
    with lock:
        join(hosts, options)
        _open_use_blocks.add(token)
    try:
        yield
    except Exception as error:
        # If the main thread has already ended, the program has not waited for this block. So make
        # its exit code show the error.
        if not threading.main_thread().is_alive():
            ending.fail(str(error))
        raise
    finally:
        with lock:
            _open_use_blocks.remove(token)
            end_if_unused(sys.exception())


def get_agent_address(node: JobNode) -> PeerAddress:
    """Return where the agent of one of the job's hosts takes calls."""
    return PeerAddress(node.agent, node.address, "@agent", host=node.name)


def ask_agent[AnswerT](agent: PeerAddress, request: Request[AnswerT]) -> AnswerT:
    """Send one of the `peer_messages` to an agent, and wait for its answer."""
    arguments = (encode(request),)

    async def call(_: object) -> object:
        endpoint = context.get_current().endpoint
        return await endpoint.call(agent, peer_messages.METHOD, arguments, timeout=_AGENT_TIMEOUT_S)

    return decode_answer(request, run_with_client(call, "asyncio.to_thread"))
