"""Format a plan for `--dry-run`, as text or as JSON."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from runtime.base.text.phrases import format_count
from runtime.job import WITNESS, JobSpec, Restart, RoleSpec
from runtime.job.restarts import resolve_restart
from runtime.job.servers import list_awaited_servers
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.plan import Host, Launch, Plan


def format_as_json(plan: Plan) -> str:
    """Return a JSON object with the "job", its "hosts", and the "launches" of its workers."""
    document = {
        "job": {"id": plan.job_id, **_convert_for_json(asdict(plan.job))},
        "hosts": [_convert_host_to_json(host) for host in plan.hosts],
        "launches": [_convert_launch_to_json(launch) for launch in plan.launches],
    }
    return json.dumps(document, indent=2)


def _convert_host_to_json(host: Host) -> dict[str, Any]:
    """Return the fields of a host that are set. Its slots are shown even if they are not known."""
    return {
        name: _convert_for_json(value)
        for name, value in asdict(host).items()
        if value is not None or name == "slots"
    }


def _convert_launch_to_json(launch: Launch) -> dict[str, Any]:
    return {
        "host": launch.info.host,
        "role": launch.info.role,
        "rank": launch.info.rank,
        "local_rank": launch.info.local_rank,
        "argv": launch.argv,
        "env": launch.env,
    }


def _convert_for_json(value: Any) -> Any:
    """Convert a value to JSON's types. Anything else in a user's config becomes its repr."""
    if isinstance(value, Mapping):
        # Leave out empty bytes, which are the `code` of an entry that is sent by name.
        return {str(key): _convert_for_json(item) for key, item in value.items() if item != b""}
    if isinstance(value, list | tuple):
        return [_convert_for_json(item) for item in value]
    if isinstance(value, frozenset | set):
        return sorted(_convert_for_json(item) for item in value)
    if value is None or isinstance(value, str | int | float | bool):
        return value
    return repr(value)


def format_as_text(plan: Plan) -> str:
    """Return the hosts, the roles, and each worker with its command line and environment."""
    lines = [f"job {plan.job_id} ({plan.job.name}): {format_count(len(plan.launches), 'worker')}"]
    lines += [_format_host(host) for host in plan.hosts]
    has_spares = any(host.spare for host in plan.hosts)
    for role in plan.job.roles.values():
        launches = [launch for launch in plan.launches if launch.info.role == role.name]
        if launches:
            lines += ["", *_format_role(plan.job, role, launches, has_spares)]
    text = "\n".join(lines) + "\n"
    # Escape what cannot be encoded, since command-line arguments need not be valid Unicode.
    return text.encode(errors="backslashreplace").decode()


def _format_host(host: Host) -> str:
    if not host.spare:
        use = format_count(host.slots or 0, "slot")
    elif host.role == WITNESS:
        use = "witness"
    else:
        use = "spare"
    location = "this machine" if host.local else "not this machine"
    return f"host {host.name}: {use}, {location}"


def _format_role(
    job: JobSpec, role: RoleSpec, launches: list[Launch], has_spares: bool
) -> list[str]:
    """Return the lines of one role. The variables that all its workers share are shown once."""
    size = format_count(len(launches), "worker")
    if role.min_total is not None:
        size += f" (at least {role.min_total})"
    restart = _format_restart_policy(resolve_restart(job, role), has_spares)
    title = f"role {role.name}: {role.kind}, {size}, restart {restart}"
    if role.is_server:
        title += f", server, ready by {role.ready}"
    elif not role.driver:
        title += ", no driver"
    awaited_servers = list_awaited_servers(job, role)
    if awaited_servers:
        title += f", waits for {', '.join(awaited_servers)}"
    lines = [title, f"  {shlex.join(launches[0].argv)}"]

    shared_env = _find_shared_env(launches)
    if shared_env:
        lines.append(f"  all: {_format_env(shared_env)}")
    for launch in launches:
        place = f"{launch.info.name} on {launch.info.host}"
        if MASK_VARIABLE in launch.env:
            place += f", GPU {launch.env[MASK_VARIABLE] or 'none'}"
        own_env = {name: value for name, value in launch.env.items() if name not in shared_env}
        lines.append(f"  {place}: {_format_env(own_env)}")
    return lines


def _find_shared_env(launches: list[Launch]) -> dict[str, str]:
    """Return the variables that are equal in all of several workers."""
    if len(launches) == 1:
        return {}
    shared_env = {}
    for name, value in launches[0].env.items():
        if all(launch.env.get(name) == value for launch in launches):
            shared_env[name] = value
    return shared_env


def _format_restart_policy(restart: Restart, has_spares: bool) -> str:
    """Describe in a few words when a role is restarted."""
    if restart.policy == "never":
        words = "never"
    elif restart.max:
        words = f"{restart.policy}, {restart.max}x"
    elif has_spares:
        words = "never, but for a lost host"
    else:
        words = "never"
    if restart.together_with:
        words += f", together with {' and '.join(restart.together_with)}"
    return words


def _format_env(env: Mapping[str, str]) -> str:
    return " ".join(f"{name}={shlex.quote(value)}" for name, value in sorted(env.items()))
