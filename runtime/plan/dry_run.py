"""Part of a plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from runtime.job import (
    WITNESS,
    Restart,
)
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.plan import Plan

# Showing a plan


def format_as_json(plan: Plan) -> str:
    """What `--dry-run --json` prints: {"job", "hosts", "launches"}. `env` is only what we set."""
    import json

    document = {
        "job": {"id": plan.job_id, **_plain(asdict(plan.job))},
        "hosts": [
            {k: _plain(v) for k, v in asdict(host).items() if v is not None or k == "slots"}
            for host in plan.hosts
        ],
        "launches": [
            {key: getattr(launch.info, key) for key in ("host", "role", "rank", "local_rank")}
            | {"argv": launch.argv, "env": launch.env}
            for launch in plan.launches
        ],
    }
    return json.dumps(document, indent=2)


def _plain(value: Any) -> Any:
    """`value` of what JSON knows; anything else of a user's config as its repr."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items() if item != b""}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, frozenset | set):
        return sorted(_plain(item) for item in value)
    if value is None or isinstance(value, str | int | float | bool):
        return value
    return repr(value)


def format_as_text(plan: Plan) -> str:
    """What `--dry-run` prints: hosts, roles, and each worker with its command line and environment.

    What all workers of a role have alike stands once, under the role.
    """
    import shlex

    lines = [f"job {plan.job_id} ({plan.job.name}): {_counted(len(plan.launches), 'worker')}"]
    for host in plan.hosts:
        where = "this machine" if host.local else "not this machine"
        what = _counted(host.slots or 0, "slot")
        if host.spare:
            what = "witness" if host.role == WITNESS else "spare"
        lines.append(f"host {host.name}: {what}, {where}")
    for role in plan.job.roles.values():
        mine = [launch for launch in plan.launches if launch.info.role == role.name]
        if not mine:
            continue
        again = _restart_words(role.restart, spares=any(host.spare for host in plan.hosts))
        lines += [
            "",
            f"role {role.name}: {role.kind}, {_counted(len(mine), 'worker')}, restart {again}"
            + ("" if role.driver else ", no driver"),
            f"  {shlex.join(mine[0].argv)}",
        ]
        shared = {
            name: value
            for name, value in mine[0].env.items()
            if len(mine) > 1 and all(launch.env.get(name) == value for launch in mine)
        }
        if shared:
            lines.append(f"  all: {_env_words(shared)}")
        for launch in mine:
            own = {name: value for name, value in launch.env.items() if name not in shared}
            gpus = (
                f", GPU {launch.env[MASK_VARIABLE] or 'none'}"
                if MASK_VARIABLE in launch.env
                else ""
            )
            lines.append(f"  {launch.info.name} on {launch.info.host}{gpus}: {_env_words(own)}")
    text = "\n".join(lines) + "\n"
    return text.encode(errors="backslashreplace").decode()  # arguments need not be Unicode


def _restart_words(restart: Restart, spares: bool) -> str:
    if restart.policy == "never":
        words = "never"
    elif restart.max:
        words = f"{restart.policy}, {restart.max}x"
    else:
        words = "never, but for a lost host" if spares else "never"
    return f"{words} if killed" if restart.only_killed else words


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _env_words(env: Mapping[str, str]) -> str:
    import shlex

    return " ".join(f"{name}={shlex.quote(value)}" for name, value in sorted(env.items()))
