"""`WorkerGroup`: one object of a class on each bundle of a cluster, and the ways to call them."""

from __future__ import annotations

import inspect
import itertools
import logging
import re
import time
from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any, NamedTuple, Self

from runtime.api import implicit_job
from runtime.base import program
from runtime.base.checks import check_int
from runtime.calls import context
from runtime.calls.future import Future
from runtime.calls.group import RoleGroup
from runtime.cluster import lifetimes, spreading
from runtime.cluster.balancing import STRATEGIES, Balancer
from runtime.cluster.calls import CallPart, MultiWorkerFuture
from runtime.cluster.role_group import LockstepRoleGroup
from runtime.cluster.sharding import NamedSharding
from runtime.cluster.spreading import Axes
from runtime.cluster.supervisor import GroupSupervisor, WorkerBuilder
from runtime.cluster.virtual import VirtualCluster
from runtime.control.membership.records import TiedBundles
from runtime.errors import (
    MisuseError,
    NotExposedError,
    RuntimeFault,
    WorkerFailureError,
    join_names,
    suggest_name,
)
from runtime.status.overview import group_workers_by_role
from runtime.status.records import WorkerStatus

log = logging.getLogger(__name__)

_COMPRESSIONS = (False, True, "bf16", "fp16", "powersgd")
_NEEDS_ARGUMENTS = (
    "To give the constructor arguments, write WorkerGroup(cluster, WorkerBuilder(Class, arguments))"
)
_NO_LIMIT_S = 1e6
_USUAL_RESTARTS = 3
_UNREAD_S = 1.0
"""With `async_communication`, an error is logged if nobody has asked for it in this time."""


class ResourceUsage(NamedTuple):
    """Of one worker; None where it does not answer. `cpu_percent` is since the last question; on the GPU, what torch has reserved."""

    rank: int
    cpu_percent: float | None = None
    memory_bytes: int | None = None
    peak_memory_bytes: int | None = None
    gpu_memory_bytes: int | None = None
    peak_gpu_memory_bytes: int | None = None


class WorkerGroup:
    """Starts a worker on each free bundle, or `workers_per_node`, and returns when all are constructed.

    `bundle_indices_list`, [(node, [bundle, ...]), ...], makes tied workers, which get the same data. `sharding_annotations`
    names axes of the ranks. A worker above `memory_limit`, such as "8GB" of host memory, is killed.
    `enable_gradient_compression` is True (bf16), "fp16" or "powersgd", for `runtime.cluster.ddp`. With `async_communication`
    the `run_…` calls give futures, as their `…_async` twins do. A worker that raises or dies is a `WorkerFailureError`.
    With `rank_based_gpu_selection` a worker sees all GPUs of the group on its node, and its own is `cuda:LOCAL_RANK`, as
    under torchrun. accelerate and the `Trainer` of transformers need that.

    `name`, `world_size`, `dp_size` (the number of tied groups). Sent to a worker, it arrives as a `RoleGroup`."""

    def __init__(
        self,
        virtual_cluster: VirtualCluster,
        worker_class: Any,
        *,
        workers_per_node: int | Sequence[int] | None = None,
        bundle_indices_list: Sequence[TiedBundles] | None = None,
        sharding_annotations: NamedSharding | None = None,
        env_vars: Mapping[str, Any] | None = None,
        name_prefix: str = "",
        memory_limit: str | int | None = None,
        restart_on_failure: bool = False,
        max_restarts: int = _USUAL_RESTARTS,
        enable_load_balancing: bool = False,
        load_balancing_strategy: str | None = None,
        enable_gradient_compression: bool | str = False,
        async_communication: bool = False,
        rank_based_gpu_selection: bool = False,
    ) -> None:
        if not isinstance(cluster := virtual_cluster, VirtualCluster):
            raise MisuseError(f"a WorkerGroup takes a VirtualCluster first, not {cluster!r:.60}")
        self.cluster, self.sharding_annotations = cluster, sharding_annotations
        self._balances, self._async = enable_load_balancing, async_communication
        builder = (
            worker_class if isinstance(worker_class, WorkerBuilder) else WorkerBuilder(worker_class)
        )
        strategy = _choose_strategy(load_balancing_strategy, enable_load_balancing)
        kind = _one_of("enable_gradient_compression", enable_gradient_compression, _COMPRESSIONS)
        restarts = _count_restarts(max_restarts, restart_on_failure)
        limit = _bytes(memory_limit)
        settings = {
            "backend": cluster.communication_backend,
            "monitor_memory": cluster.monitor_memory,
            "env_vars": {name: str(value) for name, value in (env_vars or {}).items()},
            "rank_based_gpu_selection": bool(rank_based_gpu_selection),
            "compression": {True: "bf16"}.get(kind, kind),
        }
        cluster.get_placement_groups()  # outside of the lock, since it may wait for room
        with implicit_job.lock:
            self.name = _free_name(name_prefix or re.split(r"[.:]", builder.entry.target)[-1])
            bundles, tied = cluster._assign(self.name, workers_per_node, bundle_indices_list)
            self._supervisor = GroupSupervisor(
                self.name, bundles, tied, builder, settings, restarts
            )
            lifetimes.register(self, self._supervisor)
        self._balancer = Balancer(self._supervisor.caller, strategy)
        try:
            self._start(tied, limit)
        except WorkerFailureError as error:
            if isinstance(error.__cause__, TypeError) and _may_need_arguments(worker_class):
                error.args = (f"{error}\n{_NEEDS_ARGUMENTS}",)
            raise

    def _start(self, tied: list[TiedBundles], memory_limit: int) -> None:
        ranks, sharding = itertools.count(), self.sharding_annotations
        self._tied = [[next(ranks) for _ in bundles] for _, bundles in tied]
        self.world_size, self.dp_size = next(ranks), len(tied)
        try:
            if sharding and sharding.get_ranks_by_coord() != list(range(self.world_size)):
                raise MisuseError(
                    f"sharding_annotations must have the group's ranks, 0 to {self.world_size - 1}: {sharding}"
                )
            self._supervisor.add(memory_limit)
            self._supervisor.create(range(self.world_size))
        except BaseException:
            self.shutdown(force=True)
            raise

    @property
    def workers(self) -> RoleGroup:
        """For streams, timeouts and `broadcast`."""
        return LockstepRoleGroup(self.name, self._supervisor.caller)

    def __reduce__(self) -> tuple[Any, ...]:
        return copy, (self.workers,)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        lifetimes.shut_down_unasked([self._supervisor], force=program.is_failure(error))

    def run_all_workers_single_data(self, method_name: str, *args: Any, **kwargs: Any) -> Any:
        """The same arguments for all; results by rank. `run_rank_0_only_axes=["tp"]` calls only the first on those axes."""
        return self._outcome(self.run_all_workers_single_data_async(method_name, *args, **kwargs))

    def run_all_workers_single_data_async(
        self, method_name: str, *args: Any, run_rank_0_only_axes: Axes = None, **kwargs: Any
    ) -> MultiWorkerFuture:
        ranks = spreading.list_leading_ranks(
            self.sharding_annotations, self.world_size, run_rank_0_only_axes
        )
        return self._send(method_name, [CallPart(ranks, args, kwargs)], ranks)

    def run_all_workers_multiple_data(
        self, method_name: str, data_list: Any = None, **kwargs: Any
    ) -> Any:
        """One item and one result for each worker, or each tied group; with `enable_load_balancing` any number of them.

        Beside a `data_list`, keywords go to all. Without one each keyword is a list, and `common_kwargs=` go to all.
        `run_rank_0_only_axes=` as above."""
        return self._outcome(self._multiple(method_name, data_list, kwargs, waits=not self._async))

    def run_all_workers_multiple_data_async(
        self, method_name: str, data_list: Any = None, **kwargs: Any
    ) -> MultiWorkerFuture:
        return self._multiple(method_name, data_list, kwargs, waits=False)

    def run_all_workers_sharded_data(
        self,
        method_name: str,
        *args: Any,
        in_sharded_axes: Axes = None,
        replicate_on_axes: Axes = None,
        output_is_replicated: Axes = None,
        make_dummy_calls_to_free_axes: bool = False,
        common_kwargs: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> MultiWorkerFuture:
        """Each argument is a list, nested as `in_sharded_axes`. All workers along `replicate_on_axes` get an item. Along other
        axes only the first does, and with dummy calls the rest get None. Results are in the order of the items: from the
        first on those other axes and on `output_is_replicated`."""
        if (sharding := self.sharding_annotations) is None:
            raise MisuseError(
                f"{self.name} has no axes: make it with sharding_annotations=NamedSharding(...)"
            )
        axes = in_sharded_axes, replicate_on_axes, output_is_replicated
        given, dummies = (
            CallPart(range(self.world_size), args, kwargs),
            make_dummy_calls_to_free_axes,
        )
        parts, kept = spreading.split_over_axes(sharding, given, axes, dummies, common_kwargs)
        return self._send(method_name, parts, kept)

    def get_all_worker_results(self, future_bundle: list[Any]) -> list[Any]:
        """As `future_bundle.result()`; results stay as they are."""
        if isinstance(future_bundle, MultiWorkerFuture):
            return future_bundle.result()
        return future_bundle

    def run_single_worker_single_data(
        self, method_name: str, worker_idx: int, *args: Any, **kwargs: Any
    ) -> Any:
        """Call one rank."""
        return self._outcome(
            self.run_single_worker_single_data_async(method_name, worker_idx, *args, **kwargs)
        )

    def run_single_worker_single_data_async(
        self, method_name: str, worker_idx: int, *args: Any, **kwargs: Any
    ) -> Future[Any]:
        if (rank := check_int("worker_idx", worker_idx, 0)) >= self.world_size:
            raise MisuseError(f"worker_idx={rank}: {self.name} has {self.world_size} workers")
        self._check(method_name)
        self._supervisor.ready(only_rank=rank)
        sent = self._supervisor.caller.send(method_name, [CallPart([rank], args, kwargs)])
        [(_, future)] = sent
        return future

    def run_rank_0(self, method_name: str, *args: Any, **kwargs: Any) -> Any:
        """Call rank 0."""
        return self.run_single_worker_single_data(method_name, 0, *args, **kwargs)

    def run_rank_0_async(self, method_name: str, *args: Any, **kwargs: Any) -> Future[Any]:
        return self.run_single_worker_single_data_async(method_name, 0, *args, **kwargs)

    def submit(self, method_name: str, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call the worker, or the tied group, that `load_balancing_strategy` chooses: "round_robin" (the default), "least_loaded", "random"."""
        parts = self._balancer.spread([CallPart((), args, kwargs)], self._tied)
        sent = self._send(method_name, parts, ()).futures
        return self._supervisor.caller.joined(method_name, sent) if len(sent) > 1 else sent[0]

    def get_worker_status(self) -> list[WorkerStatus]:
        """By rank. `stuck_s`: how long its current call has run."""
        busy = {rank: seconds for rank, (seconds, _) in self._supervisor.busy().items()}
        status = implicit_job.ask_agent(context.get_current().control.address, "status")
        workers = group_workers_by_role(status)[self.name]
        return [one._replace(stuck_s=busy.get(one.rank)) for one in workers]

    def get_resource_usage(self) -> list[ResourceUsage]:
        """By rank."""
        return [
            ResourceUsage(rank, *found or ())
            for rank, found in enumerate(self._supervisor.ask_all("usage"))
        ]

    def detect_stuck_workers(self, threshold_s: float = 60) -> list[int]:
        """The ranks that have been in one call for so long."""
        return list(self.stuck_report(threshold_s))

    def stuck_report(self, threshold_s: float = 60) -> dict[int, str]:
        """The same, with the stack of each."""
        return {
            rank: f"for {seconds:.0f} s {stack}"
            for rank, (seconds, stack) in self._supervisor.busy().items()
            if seconds >= threshold_s
        }

    def restart_failed_workers(self) -> list[int]:
        """Construct dead workers anew, and return their ranks. Workers that share a process group
        all restart, also if they are out of step."""
        return self._supervisor.restart()

    def shutdown(
        self, cleanup_method: str | None = None, timeout: float | None = 30, force: bool = False
    ) -> bool:
        """Wait `timeout` seconds for the calls that run, then end the workers; `force` kills them at once.

        Returns False if work was cut off, or if `cleanup_method`, which all run first, or a worker's last checkpoint has failed."""
        if self._supervisor not in self._supervisor.bundles.supervisors:
            return True
        if cleanup_method:
            self._check(cleanup_method)
        deadline = time.monotonic() + (_NO_LIMIT_S if timeout is None else timeout)
        is_clean = True
        try:
            if cleanup_method and not force:
                self.run_all_workers_single_data_async(cleanup_method).result(timeout)
        except RuntimeFault as error:
            log.warning("%s", error)
            is_clean = False
        left_s = 0.0 if force else max(0.0, deadline - time.monotonic())
        problems = lifetimes.shut_down([self._supervisor], left_s)
        return is_clean and not problems

    def _outcome(self, future: MultiWorkerFuture | Future[Any]) -> Any:
        """Return the result of a call, or with `async_communication` its future."""
        if self._async:
            # Code that was written for blocking calls would never see an error.
            parts = future.futures if isinstance(future, MultiWorkerFuture) else [future]
            for part in parts:
                part._report_unseen_error_after(_UNREAD_S)
            return future
        try:
            return future.result()
        except KeyboardInterrupt:
            future.cancel()
            raise

    def _check(self, method: str) -> None:
        if method not in (known := self._supervisor.methods):
            raise NotExposedError(
                f"{self.name} has no public method {method!r}{suggest_name(str(method), known)}; it has {join_names(sorted(known))}"
            )

    def _send(self, method: str, parts: list[CallPart], kept: Sequence[int]) -> MultiWorkerFuture:
        self._check(method)
        self._supervisor.ready()
        sent = self._supervisor.caller.send(method, parts)
        return MultiWorkerFuture(method, sent, kept, self._supervisor.give_up)

    def _multiple(
        self, method: str, data_list: Any, kwargs: dict[str, Any], *, waits: bool
    ) -> MultiWorkerFuture:
        axes, common = kwargs.pop("run_rank_0_only_axes", None), kwargs.pop("common_kwargs", None)
        items, targets = spreading.split_into_items(data_list, kwargs, common), self._tied
        if axes or (len(items) == self.world_size and not self._balances):
            ranks = spreading.list_leading_ranks(self.sharding_annotations, self.world_size, axes)
            targets = [[rank] for rank in ranks]
        leaders = [ranks[0] for ranks in targets]
        if self._balances:
            self._check(method)
            self._supervisor.ready()
            sent = self._balancer.send(method, items, targets, waits=waits)
            return MultiWorkerFuture(method, sent, leaders, self._supervisor.give_up, by_item=True)
        if len(items) != len(targets):
            raise MisuseError(
                f"{len(items)} items for {len(targets)} workers of {self.name}; enable_load_balancing=True takes any number"
            )
        parts = [item._replace(ranks=to) for item, to in zip(items, targets, strict=True)]
        return self._send(method, parts, leaders)


def _free_name(wished: str) -> str:
    """Made into a name that a role may have; numbered from the second on."""
    lifetimes.sweep()  # a dropped group does not keep its name
    taken = {member["role"] for member in implicit_job.ask("members")}
    taken |= {supervisor.name for supervisor in implicit_job.list_supervisors()}
    base = re.sub(r"[^A-Za-z0-9_.-]|^(?=[^A-Za-z_])|-(?=\d+$)", "_", wished[:50])
    names = (f"{base}_{n}" if n > 1 else base for n in itertools.count(1))
    return next(name for name in names if name not in taken)


def _choose_strategy(given: str | None, balances: bool) -> str:
    """Return the strategy of load balancing. Warn if most calls will not use it."""
    if given is None:
        return "round_robin"
    strategy: str = _one_of("load_balancing_strategy", given, STRATEGIES)
    if not balances:
        log.warning(
            "load_balancing_strategy=%r acts only on submit(). For run_all_workers_multiple_data, "
            "add enable_load_balancing=True",
            given,
        )
    return strategy


def _count_restarts(max_restarts: int, restart_on_failure: bool) -> int:
    """Return how often the group restarts by itself. Warn if `max_restarts` has no effect."""
    if restart_on_failure:
        return check_int("max_restarts", max_restarts, 0)
    if max_restarts not in (0, _USUAL_RESTARTS):
        log.warning("max_restarts=%r has no effect without restart_on_failure=True", max_restarts)
    return 0


def _may_need_arguments(worker_class: Any) -> bool:
    """Tell whether a constructor, for which no arguments are given, may need some."""
    if isinstance(worker_class, WorkerBuilder):
        return False
    try:
        inspect.signature(worker_class).bind()
    except (TypeError, ValueError):  # It does, or only the workers know the class.
        return True
    return False


def _one_of(name: str, given: Any, allowed: Sequence[Any]) -> Any:
    if (value := given.lower() if isinstance(given, str) else given) not in allowed:
        raise MisuseError(f"{name}={given!r}: allowed are {', '.join(map(repr, allowed))}")
    return value


def _bytes(limit: str | int | None) -> int:
    """GB and GiB are both powers of two."""
    if limit is None:
        return 0
    found = re.fullmatch(r"(\d+\.?\d*) *(?:([KMGT])I?)?B?", str(limit).strip().upper())
    size = int(float(found[1]) * 1024 ** " KMGT".index(found[2] or " ")) if found else 0
    if size < 1 << 20:
        raise MisuseError(f"memory_limit={limit!r}: write it as '8GB' or '512MiB'")
    return size
