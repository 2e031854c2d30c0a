"""Hold clients back until their servers are ready, and tell them the servers' URLs.

A server's agent probes it, and reports here. Each start of a client waits, also a restart. Clients
read their variable only once, so a server keeps its URL when it restarts, unless it has lost its
host or its port. Clients that have the old URL in their arguments or `env` are then restarted, and
the user is told about the others. A server that its role goes on without (`min_total`) holds no
client back, and the loss of its URL counts as such a change.
"""

from __future__ import annotations

from runtime.base.text.phrases import fold_names, format_duration
from runtime.base.wait_records import OpenWait
from runtime.control.membership.messages import GetServerUrls, ReportServerState
from runtime.control.membership.records import Actor, Role
from runtime.control.membership.recovery import restart
from runtime.control.membership.recovery.obstacles import find_obstacle
from runtime.control.membership.state import JobState, make_actor_topic
from runtime.control.state_machine import Later
from runtime.errors import MisuseError, PeerLostError, join_names, suggest_name

_MAX_NAME_RANGES = 4


def list_listening_actors(role: Role) -> list[Actor]:
    """Return the actors of a server role that listen. The ranks of an elastic role form one server,
    at which only rank 0 listens.
    """
    return role.actors[:1] if role.kind == "elastic" else role.actors


def is_starting_server(role: Role, actor: Actor) -> bool:
    """Return whether an actor is a server that is not ready, and may still become so."""
    listens = role.is_server and (role.kind == "simple" or actor.rank == 0)
    is_usable = actor.is_ready and actor.live and actor.desired == "run"
    return listens and not is_usable and not actor.gone and not role.removing


def record_server_state(job: JobState, report: ReportServerState) -> None:
    """Record what the probe of a starting server has found."""
    actor = job.find_actor_by_peer(report.peer)
    if actor is None or actor.desired != "run" or actor.is_ready:
        return
    actor.url = report.url
    actor.is_ready = report.is_ready
    actor.probe_problem = report.problem
    if report.is_ready:
        job.mark_actor_changed(actor)
        duration = format_duration(job.now - actor.started_at)
        job.notify_user(f"{actor.name} is ready at {actor.url} after {duration}")


# -- clients ------------------------------------------------------------------------------------


def release_clients(job: JobState) -> None:
    """Let the agents start the clients whose servers are all ready."""
    for role in job.roles.values():
        if not role.wait_for or _list_unready_servers(job, role):
            continue
        urls_by_server = _collect_urls(job, role)
        for server, old_urls in role.server_urls.items():
            if set(urls_by_server.get(server, [])) - set(old_urls):
                _handle_changed_urls(job, role, server, f"{server} has a new URL")
            elif server in urls_by_server and _has_missing_server(job, server, old_urls):
                _handle_changed_urls(job, role, server, f"{server} has lost a URL")
        role.server_urls = urls_by_server

        for actor in role.actors:
            if actor.awaits_servers and actor.desired == "run":
                actor.awaits_servers = False
                actor.started_at = job.now
                job.wake_agent(actor.node)


def _list_awaited_roles(job: JobState, client: Role) -> list[Role]:
    """Return the server roles that a client waits for, without those that have been removed."""
    roles = [job.roles[name] for name in client.wait_for if name in job.roles]
    return [role for role in roles if role.is_server and not role.removing]


def _list_unready_servers(job: JobState, client: Role) -> list[str]:
    names = []
    for role in _list_awaited_roles(job, client):
        actors = job.exclude_missing_actors(role, role.actors)
        names += [actor.name for actor in actors if is_starting_server(role, actor)]
    return names


def _collect_urls(job: JobState, client: Role) -> dict[str, list[str]]:
    """Return the URLs of a client's servers by their role, except for gone and missing ones."""
    urls_by_server = {}
    for role in _list_awaited_roles(job, client):
        actors = job.exclude_missing_actors(role, list_listening_actors(role))
        urls = [actor.url for actor in actors if not actor.gone]
        if urls:
            urls_by_server[role.name] = urls
    return urls_by_server


def _has_missing_server(job: JobState, server: str, urls: list[str]) -> bool:
    """Return whether any of these URLs is that of a missing actor of the role `server`."""
    return any(actor.url in urls for actor in job.list_missing_actors(job.roles[server]))


def _handle_changed_urls(job: JobState, client: Role, server: str, why: str) -> None:
    """Restart the workers of `client` that were started with an old URL of `server`, or warn."""
    outdated = [
        actor
        for actor in client.actors
        if actor.desired == "run" and not actor.awaits_servers and not actor.is_program_over
    ]
    if not outdated:
        return
    names = fold_names([actor.name for actor in outdated], _MAX_NAME_RANGES)
    has_min_total = job.roles[server].min_total is not None
    may_restart = job.may_move(client) or (has_min_total and client.policy != "never")
    if server not in client.named_servers or not may_restart:
        remedy = f"runtime.server_url({server!r}) returns the new one"
        if has_min_total:
            remedy = f"runtime.server_urls({server!r}) returns those in use"
        job.notify_user(f"{why}, and the variables of {names} keep the old one; {remedy}")
        return

    job.notify_user(f"{why}, so {names} must start again")
    if client.policy == "gang":
        restart.restart_role_without_failure(job, client, why, job.failure_grace_s)
    else:
        job.set_start_pending(outdated, True)
        job.ask_to_stop(client, why, job.failure_grace_s, outdated)


# -- queries ------------------------------------------------------------------------------------


def get_server_urls(job: JobState, query: GetServerUrls) -> list[str] | Later:
    """Return the URLs of a server role, or of one rank of it, once those servers are ready."""
    role = _get_server_role(job, query.role)
    actors = list_listening_actors(role)
    if query.rank is not None:
        if query.rank >= len(actors):
            listening = fold_names([actor.name for actor in actors], _MAX_NAME_RANGES)
            raise MisuseError(f"rank={query.rank}: {role.name} listens only at {listening}")
        actors = [actors[query.rank]]
    else:
        actors = job.exclude_missing_actors(role, actors)

    for actor in actors:
        if actor.gone or role.removing:
            cause = actor.cause or role.stop_reason
            reason = f"{actor.name} on {actor.host} is gone: {cause}"
            raise PeerLostError(reason, actor.peer, actor.role, actor.rank, actor.host, cause)
    for actor in actors:
        if is_starting_server(role, actor):
            problem = actor.probe_problem or "it is starting"
            if job.is_unplaced(actor):
                problem = "it has no host"
            why = f"waiting for {actor.name} to be ready; {problem}"
            return Later(make_actor_topic(actor.name), why, query.describe_wait(on=(actor.name,)))
    return [actor.url for actor in actors]


def _get_server_role(job: JobState, name: str) -> Role:
    servers = [role.name for role in job.roles.values() if role.is_server]
    if name not in servers:
        raise MisuseError(
            f"no role with `ready` is called {name!r}{suggest_name(name, servers)}; "
            f"the job's servers are: {join_names(servers) if servers else 'none'}"
        )
    return job.roles[name]


def describe_server_waits(job: JobState) -> dict[str, OpenWait]:
    """Return, by name, the wait of each server that is not ready and of each client that is held
    back.
    """
    waits: dict[str, OpenWait] = {}
    if job.stage != "running":
        return waits
    for role in job.roles.values():
        unready = tuple(_list_unready_servers(job, role))
        awaited = f"{fold_names(unready, _MAX_NAME_RANGES)} to be ready"
        for actor in role.actors:
            if actor.desired != "run":
                continue
            seconds = job.now - actor.started_at
            if find_obstacle(job, role, [actor]) == "servers":
                waits[actor.name] = OpenWait("other", awaited, unready, seconds)
            elif is_starting_server(role, actor):
                what = "its health check"
                if actor.probe_problem:
                    what += f" ({actor.probe_problem})"
                waits[actor.name] = OpenWait("other", what, seconds=seconds)
    return waits
