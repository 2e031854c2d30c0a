"""Describe a job in Python, with `JobBuilder`.

The builder fills the same table that a `job.toml` holds, so the same code checks both. Only `build`
raises, and it names all mistakes together.
"""

from __future__ import annotations

import copy
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass, replace
from typing import Any, Self

from runtime.api.torchrun_command import parse_launch_command
from runtime.base.pickles import pickle_by_public_name
from runtime.job import Entry, JobSpec, convert_role_to_table
from runtime.job_toml import UNKNOWN_ENTRY, parse_job_table
from runtime.launcher.facts import gather_facts
from runtime.launcher.prepare import build_job
from runtime.plan import shipping
from runtime.plan.plan import Host

Runnable = str | os.PathLike[str] | Callable[..., Any]
"""A function or class, "pkg.mod:obj", "train.py --x 1", "-m pkg.mod --x 1" or a command."""


@pickle_by_public_name
class JobBuilder:
    """A builder that describes a job and its roles.

    ```python
    builder = runtime.JobBuilder().config({"lr": 1e-5})
    builder.role("trainer").train(train).total(8).resource(accelerator=1)
    builder.role("reward").run(Reward).total(2).not_driver()
    sys.exit(builder.build().submit())
    ```

    In a chain of builder calls, a role's settings apply to the last `.role(...)`, and the job's
    settings may appear anywhere.
    """

    def __init__(self) -> None:
        self._job: dict[str, Any] = {"collocation": []}
        self._roles: dict[str, dict[str, Any]] = {}
        self._for_elastic_roles: dict[str, bool] = {}
        self._exclusions: list[tuple[str, ...]] = []
        """For each `with_collocation_all`, the roles that it leaves out."""
        self._problems: list[str] = []
        self._role: str | None = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if "_all_but" in state:  # Pickles of version 0.1 use this name.
            self._exclusions = vars(self).pop("_all_but")

    @classmethod
    def by_run_cmd(cls, command: str) -> Self:
        """Create a builder with one elastic role from a torchrun command line.

        The torchrun command may begin with environment variables. `--nproc-per-node gpu` counts
        this machine's GPUs. Launcher options, such as `--log-dir`, are ignored with a warning.
        """
        builder = cls()
        try:
            env, options = parse_launch_command(command)
            _, most_nodes = options.nnodes or (1, 1)
            hosts = (Host("localhost"),) * most_nodes
            job = build_job(options, hosts, gather_facts(options))
        except ValueError as error:
            builder._problems += [f"by_run_cmd: {line}" for line in str(error).splitlines()]
            return builder.train(UNKNOWN_ENTRY)

        (role,) = job.roles.values()
        table = convert_role_to_table(role) | {"entry": role.entry}
        if role.nproc_per_node:
            # Drop the total, so that `build` derives it again and takes a later `.nnodes()` into
            # account.
            del table["total"]
        builder.global_env(env | dict(job.global_env))
        return builder.role(role.name)._set_role_options(**table)

    def build(self) -> JobSpec:
        """Return the `JobSpec`, or raise one `ConfigError` that lists all mistakes.

        `build` copies functions, classes and the config, so build again after you change them. A
        job without roles can be passed to `start`, and filled with `add_roles`.

        An entry that the script defines inherits the script's torch settings: default dtype, matmul
        precision, cuDNN flags and deterministic algorithms.
        """
        problems = list(self._problems)
        table = dict(self._job)
        config = _copy_config(table.pop("config", {}), problems)
        table["collocation"] = table["collocation"] + self._expand_collocations_of_all()
        table["roles"] = {name: self._build_role_table(name, problems) for name in self._roles}
        job = parse_job_table(table, problems)
        return replace(job, config=config)

    # -- the job ------------------------------------------------------------------------------

    def dl_type(self, dl_type: str = "SFT") -> Self:
        """Give the job a label without effect: "PRE", "SFT", "RL" or "MULTIMODAL"."""
        return self._set_job_options(dl_type=dl_type)

    def node_num(self, num: int) -> Self:
        """Set how many of the given hosts the job uses, by default all."""
        return self._set_job_options(node_num=num)

    def device_per_node(self, num: int) -> Self:
        """Set the number of devices on each host that is listed without a count."""
        return self._set_job_options(device_per_node=num)

    def device_type(self, device_type: str) -> Self:
        """Choose "CPU" or "GPU". By default, workers detect their devices."""
        return self._set_job_options(device_type=device_type)

    def config(self, config: Any = None) -> Self:
        """Set the workers' `job_info.user_config`: a dict, a dataclass or an OmegaConf."""
        return self._set_job_options(config={} if config is None else config)

    def global_env(self, env: Mapping[str, str] | None = None) -> Self:
        """Add environment variables for all workers."""
        return self._set_job_options(
            global_env=_merge_tables(self._job.get("global_env"), env or {})
        )

    def with_collocation(self, *roles: str) -> Self:
        """Place these roles together: the i-th group (see `per_group`) of each shares a host."""
        return self._set_job_options(collocation=[*self._job["collocation"], list(roles)])

    def with_collocation_all(self, *exclude_roles: str) -> Self:
        """Collocate all roles except the named ones."""
        self._exclusions.append(tuple(map(str, exclude_roles)))
        return self

    def no_setup_process_group(self) -> Self:
        """Let elastic roles call `init_process_group` themselves."""
        self._for_elastic_roles["comm_auto_setup_process_group"] = False
        return self

    def skip_node_check(self) -> Self:
        """Skip the matmul and all-reduce that test the nodes of elastic roles."""
        self._for_elastic_roles["comm_pre_check"] = False
        return self

    def as_task_stream(self) -> Self:
        """Set the unused label `stream_type` to "task", as `as_data_stream` does to "data"."""
        return self._set_job_options(stream_type="task")

    def as_data_stream(self) -> Self:
        """Set the label `JobSpec.stream_type`, which has no effect, to "data"."""
        return self._set_job_options(stream_type="data")

    # -- new roles ----------------------------------------------------------------------------

    def role(self, role: str) -> Self:
        """Begin a new role, whose code you then name with `run` or `train`."""
        if str(role) in self._roles:
            self._problems.append(f"role {role!r} is defined twice: give each its own .role(name)")
        self._roles[str(role)] = {}
        return self._switch_to_role(str(role))

    def run(self, entrypoint: Runnable) -> Self:
        """Make this a simple role, whose workers run `entrypoint` independently."""
        return self._find_role_without_entry()._set_role_options(kind="simple", entry=entrypoint)

    def train(self, entrypoint: Runnable) -> Self:
        """Make this an elastic role, whose ranks run `entrypoint` and restart together.

        An elastic role's ranks get torchrun's variables and a process group.
        """
        return self._find_role_without_entry()._set_role_options(kind="elastic", entry=entrypoint)

    def dlrover_run(
        self, entrypoint: Runnable, nnodes: int | str = 1, nproc_per_node: int = 1
    ) -> Self:
        """Combine `train`, `nnodes` and `nproc_per_node` in one call."""
        return self.train(entrypoint).nnodes(nnodes).nproc_per_node(nproc_per_node)

    def workload(self, role: str, entrypoint: Runnable) -> Self:
        """Add a simple role, as `role(role).run(entrypoint)` does.

        `workload("pkg.mod", "Reward")` also works, and adds the role "reward" with that class.
        """
        if isinstance(entrypoint, str) and entrypoint.isidentifier():
            return self._add_simple_role(entrypoint.lower(), role, entrypoint)
        return self.role(role).run(entrypoint)

    def trainer(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "trainer", from a module and a class, or from one entry point.

        `actor`, `rollout`, `reference`, `reward` and `critic` add roles of those names alike.
        """
        return self._add_simple_role("trainer", module_name, class_name)

    def actor(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "actor", like `trainer`."""
        return self._add_simple_role("actor", module_name, class_name)

    def rollout(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "rollout", like `trainer`."""
        return self._add_simple_role("rollout", module_name, class_name)

    def reference(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "reference", like `trainer`."""
        return self._add_simple_role("reference", module_name, class_name)

    def reward(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "reward", like `trainer`."""
        return self._add_simple_role("reward", module_name, class_name)

    def critic(self, module_name: Runnable, class_name: str = "") -> Self:
        """Add the simple role "critic", like `trainer`."""
        return self._add_simple_role("critic", module_name, class_name)

    # -- a role -------------------------------------------------------------------------------

    def total(self, num: int) -> Self:
        """Set the number of the role's workers."""
        return self._set_role_options(total=num)

    def min_total(self, num: int) -> Self:
        """Let the role continue with as few as `num` workers. See `RoleSpec.min_total`."""
        return self._set_role_options(min_total=num)

    def per_group(self, num: int) -> Self:
        """Keep each group of `num` consecutive ranks on one host."""
        return self._set_role_options(per_group=num)

    def nnodes(self, num: int | str) -> Self:
        """Set the number of hosts of an elastic role. With "MIN:MAX" the role shrinks and grows."""
        return self._set_role_options(nnodes=num)

    def nproc_per_node(self, num: int) -> Self:
        """Set how many workers an elastic role has on each of its hosts."""
        return self._set_role_options(nproc_per_node=num)

    def env(self, env: Mapping[str, str] | None = None) -> Self:
        """Add environment variables for this role, which override `global_env`."""
        return self._set_role_options(env=env or {})

    def resource(self, amounts: Mapping[str, Any] | None = None, /, **more: Any) -> Self:
        """Set each worker's `Resource`, as in `resource(accelerator=1)`.

        Without `accelerator`, a role that is not collocated sees every GPU of its host. Only
        `accelerator` reserves anything.
        """
        return self._set_role_options(resource=more)._set_role_options(resource=amounts or {})

    def memory_limit(self, limit: str | int) -> Self:
        """Kill a worker whose host memory exceeds `limit`, such as "8GB"."""
        return self._set_role_options(memory_limit=limit)

    def restart(
        self,
        max: int | None = None,
        policy: str | None = None,
        *,
        together_with: str | Sequence[str] | None = None,
    ) -> Self:
        """Restart a failed worker instead of ending the job.

        The restart limit `max` defaults to 3. `Restart` describes the arguments of `restart`.
        """
        given = {"max": max, "policy": policy or None, "together_with": together_with}
        restart = {key: value for key, value in given.items() if value is not None}
        return self._set_role_options(restart=restart)

    def driver(self) -> Self:
        """Keep the job running for this role, even if it is a class that only answers calls."""
        return self._set_role_options(driver=True)

    def not_driver(self) -> Self:
        """Make this role a service, which is stopped when all drivers have returned."""
        return self._set_role_options(driver=False)

    def ready(self, check: str, timeout: float | None = None) -> Self:
        """Make this role a server, which is ready when a GET of the path `check` succeeds.

        With `check="tcp"`, a server is ready once it accepts a connection. Each worker must listen
        on `$RUNTIME_IP` and `$RUNTIME_PORT` and be ready within `timeout` seconds.
        """
        if timeout is not None:
            self._set_role_options(ready_timeout=timeout)
        return self._set_role_options(ready=check)

    def wait_for(self, *servers: str) -> Self:
        """Start this role once the named servers are ready, or at once if you name no server."""
        return self._set_role_options(wait_for=list(servers))

    def disable_auto_visible_device(self) -> Self:
        """Let the workers see all GPUs of their host."""
        return self._set_role_options(auto_visible_device=False)

    disable_ray_auto_visible_device = disable_auto_visible_device

    def rank_based_gpu_selection(self) -> Self:
        """Make the GPU of each worker's `LOCAL_RANK` its current device."""
        return self._set_role_options(rank_based_gpu_selection=True)

    def no_rank_variables(self) -> Self:
        """Start a simple role without `RANK` and torchrun's other variables. `env` may set them."""
        return self._set_role_options(rank_variables=False)

    def sub_stage(self, sub_stage: Sequence[str | int] = ()) -> Self:
        """Set labels that the role's own code can read as `actor_info.spec.sub_stage`."""
        return self._set_role_options(sub_stage=sub_stage)

    def enable_node_group_failover(self, label: str, timeout: float = 300) -> Self:
        """Wait `timeout` seconds for a new host after one is lost. `label` has no effect."""
        return self._set_role_options(node_group_failover=[label, timeout])

    def end(self) -> Self:
        """End the role's description. Calling `end` is optional."""
        return self._switch_to_role(None)

    # -- helpers ------------------------------------------------------------------------------

    def _set_job_options(self, **values: Any) -> Self:
        self._job.update(values)
        return self

    def _set_role_options(self, **values: Any) -> Self:
        """Set options of the current role, or record a mistake if the chain is at no role."""
        if self._role is None:
            self._problems.append(
                f"{', '.join(values)}: belongs to a role; say it after .role(name), before .end()"
            )
        else:
            table = self._roles[self._role]
            table.update(
                {key: _merge_tables(table.get(key), value) for key, value in values.items()}
            )
        return self

    def _switch_to_role(self, role: str | None) -> Self:
        """Return a builder of the same job whose current role is `role`.

        It is a new object, so that a builder that is kept in a variable stays at its own role.
        """
        view = copy.copy(self)
        view._role = role
        return view

    def _find_role_without_entry(self) -> Self:
        """Return a builder for the role that `run` or `train` applies to. It may be new."""
        without_entry = [name for name, table in self._roles.items() if "entry" not in table]
        if self._role in without_entry:
            return self
        if without_entry:
            return self._switch_to_role(without_entry[-1])
        return self.role("default")

    def _add_simple_role(self, role: str, module: Runnable, name: str) -> Self:
        """Add a role whose entry is `name` in `module`, or `module` itself without a name."""
        entry = f"{module}:{name}" if name else module
        return self.role(role).run(entry)

    def _expand_collocations_of_all(self) -> list[list[str]]:
        """List the roles of each `with_collocation_all`, now that all roles are known."""
        collocations = []
        for excluded in self._exclusions:
            # Use the symmetric difference. It keeps an excluded name that is not a role, so that
            # validation later refuses that name.
            names = sorted(self._roles.keys() ^ set(excluded))
            has_unknown_name = any(name not in self._roles for name in names)
            if len(names) > 1 or has_unknown_name:
                collocations.append(names)
        return collocations

    def _build_role_table(self, name: str, problems: list[str]) -> dict[str, Any]:
        """Return a role's table as a `job.toml` would hold it, and add mistakes to `problems`."""
        table = dict(self._roles[name])
        elastic_keys = sorted(table.keys() & {"nnodes", "nproc_per_node"})
        if table.get("kind") == "elastic":
            table |= self._for_elastic_roles
        elif elastic_keys:
            problems.append(
                f"roles.{name}.{elastic_keys[0]}: is for .train() roles; "
                "say .total() and .per_group()"
            )

        if "entry" in table:
            try:
                table["entry"] = _convert_entry(table["entry"])
            except ValueError as error:
                problems.append(f"roles.{name}.entry: {error}")
                table["entry"] = UNKNOWN_ENTRY
        return table


DLJobBuilder = JobBuilder


def _copy_config(config: Any, problems: list[str]) -> Any:
    """Return a copy of the job's config, and add to `problems` if workers could not get it."""
    if not (isinstance(config, Mapping) or is_dataclass(config) or hasattr(config, "__dict__")):
        problems.append(f"config = {config!r:.60}: must be a dict, a dataclass or an OmegaConf")
    try:
        shipping.pickle_for_workers(config)
        return copy.deepcopy(config)
    except (ValueError, TypeError) as error:
        problems.append(f"config: {error}")
        return config


def _convert_entry(entry: object) -> Entry | str:
    """Turn a path, a function or a class into an `Entry`. Other text is parsed later."""
    if isinstance(entry, str):
        # Replace "__main__:name" with the object itself, which is then pickled. Workers cannot
        # import this program by the name `__main__`.
        name_in_main = re.fullmatch(r"__main__[:.](\w+)", entry)
        if name_in_main:
            entry = getattr(sys.modules["__main__"], name_in_main[1], None)
            if entry is None:
                raise ValueError(f"this program has not defined {name_in_main[1]!r}")
    if isinstance(entry, os.PathLike):
        return Entry("script", os.fspath(entry))
    if isinstance(entry, str | Entry):
        return entry
    if not callable(entry):
        raise ValueError(
            f"{entry!r:.60} is not a function, a class or a string: pass it without calling it"
        )
    return shipping.make_entry(entry)


def _merge_tables(old: Any, new: Any) -> Any:
    """Return the union of `old` and `new` if they are tables, and otherwise `new`."""
    if not isinstance(new, Mapping):
        return new
    if not isinstance(old, dict):
        return dict(new)
    return {**old, **new}
