"""What the options say about nodes that are started by hand, as torchrun's are, and about hosts that join. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping

from runtime.errors import ConfigError
from runtime.job import JobSpec
from runtime.launcher import slurm
from runtime.launcher.options import LaunchOptions
from runtime.plan.hosts import JOB_KEY_VARIABLE, is_local
from runtime.plan.plan import Facts, Plan

_RDZV_PORT, _MASTER_PORT = 29400, 29500
_DEFAULT_S = {"join_timeout": 600.0, "last_call_timeout": 30.0}
"""torchrun's."""


def get_endpoint(options: LaunchOptions) -> tuple[str, int]:
    """Where the nodes meet."""
    if options.rdzv_endpoint is None:
        return options.master_addr or "127.0.0.1", options.master_port or _MASTER_PORT
    match = re.fullmatch(r"\[?(.*?)\]?(?::(\d+))?", options.rdzv_endpoint)
    assert match is not None
    return match[1], int(match[2] or _RDZV_PORT)


def is_selected(options: LaunchOptions, env: Mapping[str, str]) -> bool:
    """Whether this launcher is one of several, each of which starts only its own node."""
    return options.nnodes is not None and options.nnodes[1] > 1 and _meets(options, env)


def _meets(options: LaunchOptions, env: Mapping[str, str]) -> bool:
    meet = options.rdzv_endpoint or options.master_addr or options.node_rank is not None
    named = options.hosts or options.hostfile or options.launcher == slurm.NAME
    return bool(
        meet and not named and get_endpoint(options)[1] and not slurm.uses_allocation(options, env)
    )


def check_options(options: LaunchOptions, job: JobSpec | None, facts: Facts) -> None:
    """Raises `ConfigError` for what nodes that are started by hand cannot do. `job`: that of `--job`."""
    env = facts.env
    if is_selected(options, env) and options.detach:
        raise ConfigError(
            "--detach: nodes that are started by hand stay in the foreground; use nohup"
        )
    if is_selected(options, env) and options.spares:
        raise ConfigError(
            "--spares: leave it out; nodes that are started by hand beyond --nnodes are spares"
        )
    if job and options.nnodes is None and options.rdzv_endpoint and _meets(options, env):
        most = max(
            1, job.node_num or 1, *((role.nnodes or (1, 1))[1] for role in job.roles.values())
        )
        if most > 1 or not is_local(get_endpoint(options)[0], facts.own_names):
            raise ConfigError(
                "--job with --rdzv-endpoint: say with --nnodes how many nodes meet there"
            )


def get_node_rank(options: LaunchOptions) -> int | None:
    """As in torchrun, it counts with the static backend only."""
    return options.node_rank if options.rdzv_backend in (None, "static") else None


def get_timeout(options: LaunchOptions, name: str) -> float:
    """`join_timeout` or `last_call_timeout` of nodes that are started by hand. Raises `ConfigError`."""
    text = options.rdzv_conf.get(name)
    if name == "join_timeout":
        if options.join_timeout is not None:
            return options.join_timeout
        text = text or options.rdzv_conf.get("timeout")
    if text is not None and not re.fullmatch(r"\d+(\.\d*)?", text):
        raise ConfigError(f"--rdzv-conf {name}={text}: must be a number of seconds")
    return _DEFAULT_S[name] if text is None else float(text)


def describe_missing_hosts(options: LaunchOptions, plan: Plan, env: Mapping[str, str]) -> str:
    """In words, which hosts the job waits for before it starts; "" if for none."""
    fewest, most, limit, last = (
        plan.begin["settings"][key] for key in ("fewest", "most", "join_timeout_s", "last_call_s")
    )
    if not is_selected(options, env):
        return (
            ""
            if plan.launches or not limit
            else f"job {plan.job_id} waits up to {limit:g} s until it has {fewest} hosts"
        )
    host, port = get_endpoint(options)
    anybody = (
        ""
        if env.get(JOB_KEY_VARIABLE) or is_local(host, ())
        else f". Anybody who reaches that port can join; {JOB_KEY_VARIABLE} prevents that"
    )
    fewer = f", or {last:g} s after it has {fewest}" * (fewest < most)
    return f"the nodes meet at {host}:{port} for up to {limit:g} s; the job starts when it has {most}{fewer}{anybody}"
