"""`JobBuilder`: a job written in Python.

The builder fills the same table that a `job.toml` holds, so both say the same and are checked by the same code. No method
but `build` raises: it names all mistakes together.
"""

from __future__ import annotations

import copy
import logging
import os
import re
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from typing import Any, Self

from runtime.errors import ConfigError
from runtime.job import Entry, JobSpec
from runtime.job_toml import job_from_table, role_to_table
from runtime.launcher.facts import gather_facts
from runtime.launcher.options import LaunchOptions, parse_options
from runtime.launcher.prepare import build_job
from runtime.plan import shipping, unused
from runtime.plan.plan import Host

logger = logging.getLogger(__name__)

Runnable = str | os.PathLike[str] | Callable[..., Any]
"""A function or class, "pkg.mod:obj", "pkg.mod.obj", "train.py --x 1" or "-m pkg.mod --x 1"."""

_LAUNCHER = r"torchrun|dlrover-run|python[\d.]* -m (torch\.distributed\.run|runtime\.launch)|peer-runtime launch"
_IN_A_JOB = (
    "entry", "nnodes", "nproc_per_node", "total", "role", "max_restarts", "master_", "env", "python", "workdir",
    "preload", "start_method", "init_process_group", "rdzv_", "job_id", "standalone", "node_rank", "monitor_",
    "notice",
)  # fmt: skip
"""Beginnings of the options that a job says itself, or does not need."""


class JobBuilder:
    """Builds a `JobSpec`. Methods of a role apply to the role named last in the chain; methods of the job may stand
    anywhere."""

    def __init__(self) -> None:
        self._job: dict[str, Any] = {"collocation": []}
        self._roles: dict[str, dict[str, Any]] = {}
        self._for_elastic_roles: dict[str, bool] = {}
        self._all_but: list[tuple[str, ...]] = []
        """For each `with_collocation_all`, the roles that it leaves out."""
        self._problems: list[str] = []
        self._role: str | None = None

    @classmethod
    def by_run_cmd(cls, command: str) -> Self:
        """A builder with the one elastic role of a torchrun command line. `--nproc-per-node gpu` counts on this machine."""
        builder = cls()
        try:
            env, options = _read_command(command)
            hosts = (Host("localhost"),) * (options.nnodes or (1, 1))[1]
            job = build_job(options, hosts, gather_facts(options))
        except ValueError as error:
            builder._problems += [f"by_run_cmd: {line}" for line in str(error).splitlines()]
            return builder.train("unknown:unknown")
        (role,) = job.roles.values()
        table = role_to_table(role) | {"entry": role.entry}
        if role.nproc_per_node:
            del table["total"]  # it follows, also from a later .nnodes()
        return builder.global_env(env | dict(job.global_env)).role(role.name)._set(**table)

    def build(self) -> JobSpec:
        """The job, with functions and classes as they are now. Raises one `ConfigError` with a line for each mistake."""
        problems, table = list(self._problems), dict(self._job)
        config = table.pop("config", {})
        if not (isinstance(config, Mapping) or is_dataclass(config) or hasattr(config, "__dict__")):
            problems.append(f"config = {config!r:.60}: must be a dict, a dataclass or an OmegaConf")
        try:
            shipping.pickle_for_workers(config)
            config = copy.deepcopy(config)
        except (ValueError, TypeError) as error:
            problems.append(f"config: {error}")
        # A name that is no role stays in the list, and is refused there.
        together = [sorted(self._roles.keys() ^ set(but)) for but in self._all_but]
        together = [names for names in together if len(names) > 1 or set(names) - set(self._roles)]
        table["collocation"] = table["collocation"] + together
        table["roles"] = {name: self._built(name, problems) for name in self._roles}
        job = job_from_table(table, problems)
        unused.warn_of_resources(job)
        return replace(job, config=config)

    # -- the job ------------------------------------------------------------------------------

    def dl_type(self, dl_type: str = "SFT") -> Self:
        """One of "PRE", "SFT", "RL", "MULTIMODAL": a label."""
        return self._set_job(dl_type=dl_type)

    def node_num(self, num: int) -> Self:
        """How many hosts the job uses (default: all that it is given)."""
        return self._set_job(node_num=num)

    def device_per_node(self, num: int) -> Self:
        """The slots of a host that is given without any."""
        return self._set_job(device_per_node=num)

    def device_type(self, device_type: str) -> Self:
        """Either "CPU" or "GPU" (default: each worker finds out)."""
        return self._set_job(device_type=device_type)

    def config(self, config: Any = None) -> Self:
        """What workers get as `current_worker().job_info.user_config`: a dict, a dataclass or an OmegaConf."""
        return self._set_job(config={} if config is None else config)

    def global_env(self, env: Mapping[str, str] | None = None) -> Self:
        """Add variables for all workers."""
        return self._set_job(global_env=_merged(self._job.get("global_env"), env or {}))

    def with_collocation(self, *roles: str) -> Self:
        """Put group i of each of these roles on the same host."""
        return self._set_job(collocation=[*self._job["collocation"], list(roles)])

    def with_collocation_all(self, *exclude_roles: str) -> Self:
        """Collocate all roles but these."""
        self._all_but.append(tuple(map(str, exclude_roles)))
        return self

    def no_setup_process_group(self) -> Self:
        """Elastic roles call `init_process_group` themselves."""
        self._for_elastic_roles["comm_auto_setup_process_group"] = False
        return self

    def skip_node_check(self) -> Self:
        """Elastic roles start without the matmul and the all-reduce that check their nodes."""
        self._for_elastic_roles["comm_pre_check"] = False
        return self

    def as_task_stream(self) -> Self:
        """A label, `JobSpec.stream_type`."""
        return self._set_job(stream_type="task")

    def as_data_stream(self) -> Self:
        """A label, `JobSpec.stream_type`."""
        return self._set_job(stream_type="data")

    # -- new roles ----------------------------------------------------------------------------

    def role(self, role: str) -> Self:
        """Begin a role; `run` or `train` says what it does."""
        if str(role) in self._roles:
            self._problems.append(f"role {role!r} is defined twice: give each its own .role(name)")
        self._roles[str(role)] = {}
        return self._at(str(role))

    def run(self, entrypoint: Runnable) -> Self:
        """A simple role: each worker just runs, and is restarted alone."""
        return self._begun()._set(kind="simple", entry=entrypoint)

    def train(self, entrypoint: Runnable) -> Self:
        """An elastic role: a gang with torchrun's environment and a process group."""
        return self._begun()._set(kind="elastic", entry=entrypoint)

    def dlrover_run(
        self, entrypoint: Runnable, nnodes: int | str = 1, nproc_per_node: int = 1
    ) -> Self:
        """`train`, `nnodes` and `nproc_per_node` in one."""
        return self.train(entrypoint).nnodes(nnodes).nproc_per_node(nproc_per_node)

    def workload(self, role: str, entrypoint: Runnable) -> Self:
        """`role(role).run(entrypoint)`. Also `workload("pkg.mod", "Reward")`, which is the role "reward"."""
        if isinstance(entrypoint, str) and entrypoint.isidentifier():
            return self._named(entrypoint.lower(), role, entrypoint)
        return self.role(role).run(entrypoint)

    def trainer(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "trainer": a module and a name in it, or one entry."""
        return self._named("trainer", module_name, class_name)

    def actor(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "actor"."""
        return self._named("actor", module_name, class_name)

    def rollout(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "rollout"."""
        return self._named("rollout", module_name, class_name)

    def reference(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "reference"."""
        return self._named("reference", module_name, class_name)

    def reward(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "reward"."""
        return self._named("reward", module_name, class_name)

    def critic(self, module_name: Runnable, class_name: str = "") -> Self:
        """The simple role "critic"."""
        return self._named("critic", module_name, class_name)

    # -- a role -------------------------------------------------------------------------------

    def total(self, num: int) -> Self:
        """How many workers."""
        return self._set(total=num)

    def per_group(self, num: int) -> Self:
        """So many neighbouring ranks share a host."""
        return self._set(per_group=num)

    def nnodes(self, num: int | str) -> Self:
        """Hosts of an elastic role: N, or "MIN:MAX" for one that shrinks and grows with the job's hosts."""
        return self._set(nnodes=num)

    def nproc_per_node(self, num: int) -> Self:
        """Workers of an elastic role on each of its hosts."""
        return self._set(nproc_per_node=num)

    def env(self, env: Mapping[str, str] | None = None) -> Self:
        """Add variables; they override `global_env`."""
        return self._set(env=env or {})

    def resource(self, amounts: Mapping[str, Any] | None = None, /, **more: Any) -> Self:
        """Say what each worker needs: `accelerator` (devices, also a fraction).

        `cpu` (cores), `memory` and `disk` (MiB) are only recorded, with a warning."""
        return self._set(resource=more)._set(resource=amounts or {})

    def restart(self, max: int = 3, policy: str | None = None) -> Self:
        """How often, and whom: "gang" (all of the role), "one" or "never"."""
        return self._set(restart={"max": max, **({"policy": policy} if policy else {})})

    def not_driver(self) -> Self:
        """The job does not wait for this role: it is stopped when all drivers have returned."""
        return self._set(driver=False)

    def disable_auto_visible_device(self) -> Self:
        """The workers see all devices of their host."""
        return self._set(auto_visible_device=False)

    disable_ray_auto_visible_device = disable_auto_visible_device

    def rank_based_gpu_selection(self) -> Self:
        """Each worker's current device is that of its `LOCAL_RANK`."""
        return self._set(rank_based_gpu_selection=True)

    def sub_stage(self, sub_stage: Sequence[str | int] = ()) -> Self:
        """Labels for the role's own code: `actor_info.spec.sub_stage`."""
        return self._set(sub_stage=sub_stage)

    def enable_node_group_failover(self, label: str, timeout: float = 300) -> Self:
        """After the loss of a host the role waits `timeout` seconds for one to join. `label` is only recorded."""
        return self._set(node_group_failover=[label, timeout])

    def end(self) -> Self:
        """End the role. Optional."""
        return self._at(None)

    # -- inside -------------------------------------------------------------------------------

    def _set_job(self, **values: Any) -> Self:
        self._job.update(values)
        return self

    def _set(self, **values: Any) -> Self:
        """Set keys of the current role."""
        if self._role is None:
            self._problems.append(
                f"{', '.join(values)}: belongs to a role; say it after .role(name), before .end()"
            )
        else:
            table = self._roles[self._role]
            table.update({key: _merged(table.get(key), value) for key, value in values.items()})
        return self

    def _at(self, role: str | None) -> Self:
        """A builder of the same job, so that one kept in a variable stays at its role."""
        view = copy.copy(self)
        view._role = role
        return view

    def _begun(self) -> Self:
        """At the role that waits for its entry."""
        waiting = [name for name, table in self._roles.items() if "entry" not in table]
        if self._role in waiting:
            return self
        return self._at(waiting[-1]) if waiting else self.role("default")

    def _named(self, role: str, module: Runnable, name: str) -> Self:
        return self.role(role).run(f"{module}:{name}" if name else module)

    def _built(self, name: str, problems: list[str]) -> dict[str, Any]:
        table = dict(self._roles[name])
        if table.get("kind") == "elastic":
            table |= self._for_elastic_roles
        elif keys := sorted(table.keys() & {"nnodes", "nproc_per_node"}):
            problems.append(
                f"roles.{name}.{keys[0]}: is for .train() roles; say .total() and .per_group()"
            )
        try:
            return table | {"entry": _entry(table["entry"])} if "entry" in table else table
        except ValueError as error:
            problems.append(f"roles.{name}.entry: {error}")
            return table | {"entry": "unknown:unknown"}


DLJobBuilder = JobBuilder


def _entry(given: object) -> Entry | str:
    if isinstance(given, str) and (own := re.fullmatch(r"__main__[:.](\w+)", given)):
        given = getattr(sys.modules["__main__"], own[1], None)
        if given is None:
            raise ValueError(f"this program has not defined {own[1]!r}")
    if isinstance(given, os.PathLike):
        return Entry("script", os.fspath(given))
    if isinstance(given, str | Entry):
        return given
    if not callable(given):
        raise ValueError(f"{given!r:.60} is no function, class or text; give it without calling it")
    return shipping.make_entry(given)


def _merged(old: Any, new: Any) -> Any:
    """Tables add up. Anything else is left for `build` to judge."""
    return {**(old if isinstance(old, dict) else {}), **new} if isinstance(new, Mapping) else new


def _read_command(command: str) -> tuple[dict[str, str], LaunchOptions]:
    """The variables before a launcher's command, and its options. Raises `ValueError`."""
    words, env = shlex.split(re.sub(r"\\\r?\n", " ", command)), {}
    if shell := re.search(
        r"[|&;<>`]|\$[\w{(]+", re.sub(r"""\\.|'[^']*'|"[^"$`]*\"""", "", command)
    ):
        raise ConfigError(
            f"{shell[0]!r} needs a shell, and none runs this command: leave it out, or quote it with '…'"
        )
    while words and (assigned := re.fullmatch(r"(\w+)=(.*)", words[0])):
        env[assigned[1]], words = assigned[2], words[1:]
    head = " ".join([*map(os.path.basename, words[:1]), *words[1:3]])
    if not (launcher := re.match(f"({_LAUNCHER}) ", head + " ")):
        raise ConfigError(
            f"{command!r} must begin with torchrun or python -m torch.distributed.run"
        )
    if launcher[1] == "dlrover-run":  # its own switches
        words = [
            word
            for word in words
            if word.replace("_", "-") not in ("--network-check", "--comm-perf-test")
        ]
    options, plain = parse_options(words[len(launcher[1].split()) :], {}), LaunchOptions()
    if options.entry is None:
        raise ConfigError(f"{command!r} names no program")
    for name in (item.name for item in fields(options) if not item.name.startswith(_IN_A_JOB)):
        if getattr(options, name) != getattr(plain, name):
            logger.warning(
                "by_run_cmd: %s is no part of a job; give it to submit() or start()", name
            )
    return env, options
