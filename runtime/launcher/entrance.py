"""Chooses the host at which a job is asked: any agent can answer, and the first host may be lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from runtime.control.failures import HOST_LOST
from runtime.errors import RuntimeFault
from runtime.launcher.visit import Ask, visit
from runtime.status import jobs
from runtime.status.records import JobEndpoint, JobHost, Missing

_TRIED, _APART_S = 8, 1.0
T = TypeVar("T")


async def entrance(job: JobEndpoint, gate: asyncio.Semaphore | None = None) -> JobHost:
    """One whose agent runs, or that knows the job's end; else one that answers. Raises `RuntimeFault` if none does."""
    return (await _survey(job, gate))[0]


async def at_entrance(
    job: JobEndpoint,
    work: Callable[[JobHost, Ask], Awaitable[T]],
    gate: asyncio.Semaphore | None = None,
) -> T | Missing:
    """What `work` gives there. If it fails or finds the job `Missing`, only that host may be lost: the next one is tried."""
    host, silent = await _survey(job, gate)
    tried: list[JobHost] = []
    while True:
        tried.append(host)
        found: T | RuntimeFault
        try:
            async with visit(host, gate) as ask:
                found = await work(host, ask)
        except RuntimeFault as error:
            found = error
        if not isinstance(found, Missing | RuntimeFault):
            return found
        if silent is None:
            host, silent = await _survey(job, gate)
            if host not in tried and (silent is None or isinstance(found, RuntimeFault)):
                continue
        if isinstance(found, RuntimeFault):
            raise found
        return found if silent is None else _without_master(found, silent)


def _without_master(found: Missing, silent: list[str]) -> Missing:
    doubt = f", unless it goes on at {', '.join(silent)}, which cannot be asked" if silent else ""
    return found._replace(reason=f"QuorumLost (exit code {HOST_LOST}){doubt}: {found.reason}")


async def _survey(
    job: JobEndpoint, gate: asyncio.Semaphore | None
) -> tuple[JobHost, list[str] | None]:
    """The entrance and, if no host of a replicated job knows of it, the names of those that do not answer."""
    if len(job.hosts) < 3:
        return job.hosts[0], None
    hosts = sorted(job.hosts, key=lambda host: (host.lost, not jobs.is_here(host)))[:_TRIED]
    knowing, answering, errors = list[JobHost](), list[JobHost](), dict[str, RuntimeFault]()

    async def try_one(host: JobHost) -> None:
        try:
            async with visit(host, gate) as ask:
                knows = (await ask("left", within=0))["left"] or await ask("outcome", peer=job.peer)
            (knowing if knows else answering).append(host)
        except RuntimeFault as error:
            errors[host.name] = error

    async with asyncio.TaskGroup() as group:
        trying, untried = set[asyncio.Task[None]](), list(hosts)
        while (trying or untried) and not knowing:
            if untried:
                trying.add(group.create_task(try_one(untried.pop(0)), name="entrance"))
            _, trying = await asyncio.wait(
                trying, timeout=_APART_S, return_when=asyncio.FIRST_COMPLETED
            )
        for task in trying:
            task.cancel()
    if knowing:
        return knowing[0], None
    silent = [host.name for host in hosts if host.name in errors and not host.lost]
    may_be_cut_off = silent and all(map(jobs.is_here, answering))
    if not answering or may_be_cut_off:
        raise RuntimeFault(
            "; ".join(f"{name}: {error}" for name, error in sorted(errors.items())[:3])
        )
    return answering[0], silent
