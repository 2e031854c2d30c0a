"""Take each task of this process from its call to its results.

A task waits for its arguments, then for CPUs and a worker, and runs there. If the worker dies, the
task is repeated. Each process schedules its own tasks on workers of its own, and may always run
one. So a task that waits for further tasks cannot keep those from running.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Hashable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from runtime.as_ray import cancellation, session
from runtime.as_ray.calling import attempts
from runtime.as_ray.calling.results import CallResults
from runtime.as_ray.exceptions import WorkerCrashedError
from runtime.as_ray.failures import UserCodeFailure, note_lost_worker
from runtime.as_ray.placement import RolePlace
from runtime.as_ray.task_functions import StoredFunction
from runtime.as_ray.tasks.cpu_budget import CpuBudget, CpuClaim
from runtime.as_ray.tasks.idle_limit import IdleWorkerLimit
from runtime.as_ray.tasks.task_runner import BLOCKED_CHECK_INTERVAL_S, INTERRUPT_METHOD
from runtime.as_ray.tasks.task_workers import (
    TaskWorker,
    TaskWorkerPool,
    holds_cpus_in_role,
    needs_more_than_cpus,
)
from runtime.base.wait_records import OpenWait
from runtime.calls.future import Future
from runtime.calls.group_calls.gather import is_callee_lost
from runtime.calls.loops import peer_loop
from runtime.calls.submit import PreparedCall
from runtime.control.membership.records import CPU
from runtime.control.membership.reservation_messages import ListHosts
from runtime.control.public import ask_sync, get_client
from runtime.errors import Closed, RuntimeFault

_creation_lock = threading.Lock()


@dataclass(eq=False)
class SubmittedTask:
    """A task at its caller, from `.remote()` to its end."""

    number: int
    function: StoredFunction
    call: PreparedCall
    results: CallResults
    arguments_ready: Future[None]
    place: RolePlace
    runtime_env: Mapping[str, Any]
    retries_left: float
    retried_errors: tuple[type[Exception], ...]
    """The errors of the function that cause a retry, as the death of its worker does."""
    max_calls: int
    """A worker ends when it has run the function so often. 0 means no limit."""
    worker: TaskWorker | None = None
    """The worker in which it runs at the moment."""

    def note_waiting_for(self, what: str) -> None:
        """Record what keeps the task from running, for `why`."""
        awaited = [OpenWait("other", f"{what} for the task {self.results.name}()")]
        self.results.progress.list_current = lambda: awaited


class TaskScheduler:
    """The tasks of one session. Its private methods run on the peer loop."""

    def __init__(self, current: session.RaySession) -> None:
        self._session = current
        self._endpoint = current.endpoint
        living_hosts = [host for host in ask_sync(ListHosts()) if host.is_up]
        self._cpus_by_host = {host.name: host.total.get(CPU, 0.0) for host in living_hosts}
        self._client = get_client()
        job_cpus = sum(self._cpus_by_host.values())
        self._idle_limit = IdleWorkerLimit(job_cpus, self._client.ask, self._endpoint)
        self._budgets: dict[str, CpuBudget] = {}
        self._pools: dict[Hashable, TaskWorkerPool] = {}
        self._keeps_idle_workers = True
        self._runs: dict[SubmittedTask, asyncio.Task[None]] = {}
        """Each unfinished task, with the coroutine that takes it to its end."""

    def submit(self, task: SubmittedTask) -> None:
        """Have a task run. Any thread may call this."""
        cancellation.note_child(task.results.completion)
        for future in task.results.list_cancellable_futures():
            cancellation.killers[future] = partial(self._endpoint.mailbox.run, _kill_worker, task)
        self._endpoint.mailbox.run(self._begin, task)

    def has_unfinished_tasks(self) -> bool:
        """Return whether a task waits or runs. Any thread may ask."""
        return bool(self._runs)

    def count_busy_cpus(self) -> float:
        """Return the CPUs of the running tasks that the master does not count. Any thread may."""
        running = [task for task in list(self._runs) if task.worker is not None]
        places = [task.place for task in running if not holds_cpus_in_role(task.place)]
        return sum(place.needs.get(CPU, 0.0) for place in places)

    def stop_keeping_idle_workers(self) -> None:
        """Let each worker end as soon as it is idle. Call this on the peer loop."""
        self._keeps_idle_workers = False
        for pool in self._pools.values():
            pool.stop_keeping_idle_workers()

    def close(self) -> None:
        """Fail the unfinished tasks, and kill the workers in which they run."""

        async def close_on_loop() -> None:
            for pool in self._pools.values():
                pool.close()
            for task, run in list(self._runs.items()):
                task.results.fail(Closed("ray.shutdown() was called"))
                # Kill the worker explicitly. Merely dropping its handle would give it time to end
                # by itself.
                _kill_worker(task)
                run.cancel()

        with suppress(RuntimeFault):  # The job has ended by itself.
            loop = self._endpoint.mailbox.loop
            peer_loop.run_blocking(close_on_loop(), loop, "ray.shutdown()", "a thread")

    def _begin(self, task: SubmittedTask) -> None:
        if not self._endpoint.running:
            task.results.fail(Closed("the job has ended"))
            return
        run = self._endpoint.spawn(self._run(task), "ray-task")
        self._runs[task] = run
        run.add_done_callback(lambda _: self._forget(task))

        def on_completion(completion: Future[Any]) -> None:
            if completion.cancelled():
                self._endpoint.mailbox.run(self._cancel, task)

        task.results.completion.add_done_callback(on_completion)

    def _forget(self, task: SubmittedTask) -> None:
        del self._runs[task]
        for future in task.results.list_cancellable_futures():
            del cancellation.killers[future]

    def _cancel(self, task: SubmittedTask) -> None:
        if task.worker is not None:
            # The task keeps its worker and its CPUs until it has really stopped.
            task.worker.call(INTERRUPT_METHOD, task.number)
        elif task in self._runs:
            self._runs[task].cancel()

    async def _run(self, task: SubmittedTask) -> None:
        """Run a task as often as it takes, and end its results."""
        results = task.results
        try:
            results.progress.list_current = task.arguments_ready._list_awaited
            if not task.arguments_ready.done():
                await attempts.watch(task.arguments_ready)
            while not results.completion.done():
                await self._attempt(task)
        except Exception as error:  # noqa: BLE001 - it is for whoever reads the results
            results.fail(error.with_traceback(None))

    async def _attempt(self, task: SubmittedTask) -> None:
        """Run a task once. End its results, unless it is to be repeated."""
        pool = self._find_pool(task)
        budget = self._find_budget(task.place)
        with ExitStack() as held:
            worker, claim = await self._acquire(task, pool, budget, held)
            if task.results.completion.done():  # The task was cancelled just now.
                pool.give_back(worker)
                return
            task.worker = worker
            answer = attempts.start_attempt(self._endpoint, worker.name, task.call, task.results)
            try:
                await _wait_for_answer(answer, worker, budget, claim)
                # Move a worker that others still need out of its placement group before the result
                # is delivered, since the program may then remove the group at once. A worker with
                # devices leaves only when it is retired, because only its end frees the devices'
                # memory.
                if task.place.group is not None and not needs_more_than_cpus(task.place):
                    await worker.leave_group_if_needed()
            finally:
                task.worker = None
                answer.cancel()  # The answer is still pending here only at a shutdown.

            error = answer.exception()
            is_worker_dead = is_callee_lost(error)
            if not is_worker_dead:
                worker.count_call(task.function.reference, task.max_calls)
                pool.give_back(worker)

            if task.retries_left > 0 and (is_worker_dead or _is_retried(error, task, worker)):
                task.retries_left -= 1
            elif is_worker_dead:
                text = f"the worker of {task.results.name}() has died, and no retry is left"
                crash = WorkerCrashedError(f"{text}: {error}")
                note_lost_worker(crash, error)
                task.results.fail(crash)
            else:
                attempts.copy_answer(answer, task.results)

    async def _acquire(
        self, task: SubmittedTask, pool: TaskWorkerPool, budget: CpuBudget, held: ExitStack
    ) -> tuple[TaskWorker, CpuClaim]:
        """Wait for a worker and for CPUs. Those are freed when `held` closes."""

        async def claim_cpus() -> CpuClaim:
            task.note_waiting_for("CPUs")
            claim = budget.claim(task.place.needs.get(CPU, 0.0))
            held.callback(budget.release, claim)
            await claim.granted
            task.note_waiting_for("a worker")
            return claim

        if needs_more_than_cpus(task.place):
            # Get the worker first, and the CPUs afterwards. The devices that the task needs may
            # stay taken for long, and it must not hold CPUs while it waits for them.
            task.note_waiting_for("resources")
            async with pool.admission:
                worker = await _take_living_worker(task, pool)
                try:
                    return worker, await claim_cpus()
                except asyncio.CancelledError:
                    pool.give_back(worker)
                    raise

        # Claim CPUs for only one task until the pool has started its first worker. Callers often
        # begin together, and each may always run one task. If the quickest took all CPUs before it
        # had any worker, the first task of every other caller would oversubscribe them.
        task.note_waiting_for("a worker")
        async with pool.first_start:
            if not pool.has_started_worker:
                claim = await claim_cpus()
                return await _take_living_worker(task, pool), claim
        claim = await claim_cpus()
        return await _take_living_worker(task, pool), claim

    def _find_pool(self, task: SubmittedTask) -> TaskWorkerPool:
        place = task.place
        variables = frozenset(task.runtime_env.get("env_vars", {}).items())
        python = task.runtime_env.get("py_executable")
        working_dir = task.runtime_env.get("working_dir")
        needs = frozenset(place.needs.items())
        location = (place.group, place.bundle, place.captures_children, place.host, place.soft_host)
        key = (variables, python, working_dir, needs, location)
        if key not in self._pools:
            pool = TaskWorkerPool(self._session, task.runtime_env, place, self._idle_limit)
            if not self._keeps_idle_workers:
                pool.stop_keeping_idle_workers()
            self._pools[key] = pool
        return self._pools[key]

    def _find_budget(self, place: RolePlace) -> CpuBudget:
        """Return the budget of a bundle, of a group, of a host, or else of the whole job."""
        host = None if place.soft_host else place.host
        group = None if place.group is None else place.group.id.key
        name = f"@ray-cpus/{group}/{place.bundle}/{host}"
        if name not in self._budgets:
            if place.group is not None:
                cpus = [bundle.get("CPU", 0.0) for bundle in place.group.bundle_specs]
                total = sum(cpus) if place.bundle is None else cpus[place.bundle]
            elif host is not None:
                total = self._cpus_by_host.get(host, 0.0)
            else:
                total = sum(self._cpus_by_host.values())
            self._budgets[name] = CpuBudget(name, total, self._client.ask, self._endpoint)
        return self._budgets[name]


async def _take_living_worker(task: SubmittedTask, pool: TaskWorkerPool) -> TaskWorker:
    """Take a worker. For a task's last attempt, make sure that it has not died while idle."""
    while True:
        worker = await pool.take()
        try:
            if task.retries_left > 0 or await worker.find_failure() is None:
                return worker
        except asyncio.CancelledError:
            pool.give_back(worker)
            raise


async def _wait_for_answer(
    answer: Future[Any], worker: TaskWorker, budget: CpuBudget, claim: CpuClaim
) -> None:
    """Wait until a task has ended. While it is blocked, other tasks may use its CPUs.

    It may be waiting for one of those, through a queue or a reference.
    """
    ended = attempts.watch(answer)
    # Wait a moment before asking the worker whether the task is blocked. Most tasks end within this
    # time, and then cost no further call.
    await asyncio.wait([ended], timeout=BLOCKED_CHECK_INTERVAL_S)
    is_blocked = False
    while claim.cpus and not ended.done():
        changed = worker.wait_until_blocked(not is_blocked)
        try:
            await asyncio.wait([ended, changed], return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
        if changed.cancelled() or changed.exception() is not None:
            break  # The task has ended, or its worker is lost.
        is_blocked = not is_blocked
        budget.set_lent(claim, is_blocked)
        # Pause between changes. A task that blocks very often would otherwise flood the master with
        # requests to release and acquire its CPUs.
        await asyncio.wait([ended], timeout=BLOCKED_CHECK_INTERVAL_S)
    await ended


def _is_retried(error: BaseException | None, task: SubmittedTask, worker: TaskWorker) -> bool:
    """Return whether the task's own function has raised one of its `retried_errors`."""
    if not isinstance(error, UserCodeFailure):
        return False
    # Do not retry an error that another task has raised. It comes from a failed argument, and would
    # come back on every attempt.
    if error.task != (worker.name, task.number):
        return False
    return issubclass(error.get_original_class(), task.retried_errors)


def _kill_worker(task: SubmittedTask) -> None:
    if task.worker is not None:
        task.worker.kill()


def get_scheduler() -> TaskScheduler:
    """Return the scheduler of this process's session, and create it for the first task."""
    current = session.ensure_started()
    with _creation_lock:
        if current.task_scheduler is None:
            current.task_scheduler = TaskScheduler(current)
            current.cleanup.callback(current.task_scheduler.close)
    scheduler: TaskScheduler = current.task_scheduler
    return scheduler
