"""Say which servers are starting, who is held back for them, and which take too long."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from runtime.base.text.phrases import fold_names
from runtime.base.wait_records import OpenWait
from runtime.diagnosis.stalls import MIN_LEARNED_LIMIT_S, Stall
from runtime.diagnosis.verdicts import MAX_NAME_RANGES, Verdict, WorkerWait
from runtime.job import parse_actor_name


def mention_starting_servers(verdict: Verdict, server_waits: Mapping[str, OpenWait]) -> Verdict:
    """Return the verdict with these waits, which are by the name of the worker that waits."""
    if not server_waits:
        return verdict
    waits = [
        WorkerWait(name, wait.kind, wait.what, list(wait.on), wait.seconds)
        for name, wait in server_waits.items()
    ]
    summary = verdict.summary
    if verdict.verdict == "none":
        summary = f"no hang so far; {describe_starting_servers(server_waits)}"
    return replace(verdict, summary=summary, waits=[*waits, *verdict.waits])


def list_stalls_of_servers(server_waits: Mapping[str, OpenWait]) -> list[Stall]:
    """Return a stall for each role with a server that has been starting for long."""
    seconds_by_role = {
        parse_actor_name(name).role: wait.seconds
        for name, wait in server_waits.items()
        if not wait.on and wait.seconds >= MIN_LEARNED_LIMIT_S
    }
    return [
        Stall(role, seconds, MIN_LEARNED_LIMIT_S, "facts if lasting", has_begun=False)
        for role, seconds in seconds_by_role.items()
    ]


def describe_starting_servers(server_waits: Mapping[str, OpenWait]) -> str:
    """Return a text such as "waiting for server-0 to be ready", or "" if nobody waits."""
    # A wait that names no worker is a server's wait for its own health check. A client's wait names
    # the servers that it needs.
    servers = {name for name, wait in server_waits.items() if not wait.on}
    servers.update(*(wait.on for wait in server_waits.values()))
    if not servers:
        return ""
    return f"waiting for {fold_names(servers, MAX_NAME_RANGES)} to be ready"
