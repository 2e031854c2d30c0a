"""Start worker processes: by fork from a zygote where that is possible, and else by exec.

A zygote serves all workers with the same preloads and directory, and the same values for the
variables that its imports have read. If a module makes it unfit to be forked, crashes or hangs,
another zygote imports only the modules before that one, and one line in the log says so. Workers
are started by exec only if not even a zygote without modules works. A zygote that is killed later,
or was ended since it had no workers for a while, is replaced at the next start. The caller sees
none of this. It passes specs and gets pids, each of which is a child of this process.

A zygote imports one module for each request, so that a hazard can be traced to its module. A read
of a variable that is set for each worker counts as one. Reads by C code cannot be seen, so a list
of prefixes stands for them. A host that stands by prepares a zygote for each role of the launch,
and keeps them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import signal
import socket
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from runtime.base import pythons
from runtime.base.user_program.start_variables import apply_changes
from runtime.errors import RuntimeFault
from runtime.job.validation import IDENTITY_ENV
from runtime.processes import child, spawn, wrappers, zygote
from runtime.processes.tunables import READ_AT_START
from runtime.processes.watch import ChildWatcher

logger = logging.getLogger(__name__)


_FORK_TIMEOUT_S = 30.0
_EDITS_TIMEOUT_S = 5.0
_MAX_IDLE_S = 60.0
"""How long a zygote is kept after its last worker has ended."""

_ENV_VARS_APPLIED_BY_WORKER = frozenset(
    (
        "PYTHONUNBUFFERED",
        "PYTHONFAULTHANDLER",
        # torch reads the next variable when it makes a process group, and not at import. Only
        # elastic roles set it by default.
        "TORCH_NCCL_ASYNC_ERROR_HANDLING",
    )
)
"""Environment variables that each forked worker applies itself, so its zygote need not have them.
"""

_ENV_PREFIXES_READ_AT_IMPORT = (
    *READ_AT_START,
    *("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "BLIS_", "NUMEXPR_", "ATEN_"),
    *("TORCH_", "TORCHINDUCTOR_", "TORCHDYNAMO_", "PYTORCH_", "TRITON_", "HF_", "TRANSFORMERS_"),
    *("TQDM_", "FSSPEC_"),
)
"""The prefixes of the variables that may take effect in a zygote without being seen to be read:
C code reads them, or a library finds them by going through all variables.
"""

_SUBMODULE_PREFIXES_LEFT_TO_PROGRAM = ("torch.", "transformers.")
"""A worker imports the preloads that its zygote lacks before it runs the program, except these.
They only save time, and might initialize CUDA sooner than the program would.
"""


class NewWorker(NamedTuple):
    """A worker that is to be started. The `Starter` closes `stdout` and `stderr`."""

    spec: child.ChildSpec
    stdout: int
    stderr: int
    stdin: int | None = None
    """A descriptor that the `Starter` leaves open, or None for /dev/null."""


class _ZygoteLost(RuntimeFault):
    """Raised when a zygote cannot be used to fork workers. The reason is empty if it has been
    logged before.
    """


class _ZygoteKey(NamedTuple):
    """What workers must have in common to be forked from the same zygote."""

    env: tuple[tuple[str, str], ...]
    preload: tuple[str, ...]
    workdir: str
    """Where the preloads are imported. It is "" if there are none."""


class _PreloadFailure(NamedTuple):
    """Why a zygote was given up during its imports, and what to try instead."""

    reason: str
    fallback: tuple[str, ...] | None
    """The modules that another zygote may import, or None if there can be no zygote."""


class _ZygoteClient:
    """The agent's connection to one zygote. It sends one request at a time."""

    def __init__(self, started: zygote.StartedZygote, env: Mapping[str, str]) -> None:
        self._start_env = _select_env_vars(env, READ_AT_START)
        self._socket = socket.socket(fileno=started.control_fd)
        self._socket.setblocking(False)
        self._lock = asyncio.Lock()
        self.watcher = ChildWatcher(started.pid, lambda watcher, status: None)
        self.worker_pids: set[int] = set()
        """The workers that were forked from it, and are not known to have ended."""
        self.used_at = time.monotonic()
        """When it was last asked for, or seen to have a worker."""
        self._modules: list[str] = []
        self._read_variables: dict[str, str | None] = {}
        """The variables that its imports have read, with the values that it was given."""
        self._changed_variables: dict[str, str | None] = {}
        """The variables that its imports have set or deleted."""

    def is_alive(self) -> bool:
        return self.watcher.poll() is None

    def is_usable(self) -> bool:
        """Return whether the zygote takes requests. After `close` it takes a moment to die."""
        return self._socket.fileno() >= 0 and self.is_alive()

    def has_compatible_env(self, env: Mapping[str, str]) -> bool:
        """Return whether the zygote was started with the values that `env` has for the variables
        which only take effect at a process's start.
        """
        return _select_env_vars(env, READ_AT_START) == self._start_env

    def can_serve(self, specs: Sequence[child.ChildSpec]) -> bool:
        """Return whether these workers have the values that the zygote's imports have read."""
        return all(
            spec.env.get(name) == value
            for spec in specs
            for name, value in self._read_variables.items()
        )

    async def preload(
        self, modules: tuple[str, ...], specs: Sequence[child.ChildSpec], timeout: float
    ) -> _PreloadFailure | None:
        """Have the zygote import `modules` for these workers. If it is then unusable, close it and
        return why.
        """
        env = _find_common_env(specs)
        individual_variables = IDENTITY_ENV.union(*(spec.env for spec in specs)) - env.keys()
        node_modules = [name for name in specs[0].preload if name in zygote.NODE_MODULES]
        request = zygote.PreloadRequest(node_modules)

        # Import each module with a request of its own, so that a failure shows which module is to
        # blame.
        steps: list[tuple[str, ...]] = [(name,) for name in modules]
        for step in steps or [()]:
            fallback = tuple(self._modules) if step else None
            spec = specs[0]._replace(env=apply_changes(env, self._changed_variables), preload=step)
            try:
                answer = await self._ask_to_import(request, spec, timeout)
            except _ZygoteLost as error:
                return _PreloadFailure(error.reason, fallback)

            hazard = answer.fork_hazard
            misread = answer.read_variables & individual_variables
            if misread:
                hazard = f"the import reads {min(misread)}, which is set for each worker"
            if hazard is not None:
                self.close()
                if fallback is not None and answer.has_torch and "torch" not in (*fallback, *step):
                    fallback += ("torch",)
                return _PreloadFailure(hazard, fallback)

            self._modules += step
            self._read_variables |= {name: env.get(name) for name in answer.read_variables}
            self._changed_variables.update(answer.changed_variables)
        return None

    async def _ask_to_import(
        self, request: zygote.PreloadRequest, spec: child.ChildSpec, timeout: float
    ) -> zygote.PreloadAnswer:
        spec_fd = child.pack_spec(spec)
        try:
            return await self._ask_zygote(
                request, [spec_fd], zygote.PreloadAnswer, timeout, "importing"
            )
        finally:
            os.close(spec_fd)

    async def close_if_outdated(self) -> None:
        """Close the zygote if the file of a preloaded module has changed, or if it cannot tell."""
        with suppress(_ZygoteLost):
            answer = await self._ask_zygote(
                zygote.EditsRequest(), [], zygote.EditsAnswer, _EDITS_TIMEOUT_S, "checking files"
            )
            if answer.has_edits:
                self.close()

    def _adapt_spec(self, spec: child.ChildSpec) -> child.ChildSpec:
        """Return a worker's spec with the variables that the zygote's imports have set, and with
        only the preloads that are left for the worker to import.
        """
        remaining = [
            name
            for name in _list_role_preloads(spec)
            if name not in self._modules
            and not name.startswith(_SUBMODULE_PREFIXES_LEFT_TO_PROGRAM)
        ]
        env = apply_changes(spec.env, self._changed_variables)
        return spec._replace(env=env, preload=tuple(remaining))

    async def fork(self, workers: Sequence[NewWorker]) -> list[int]:
        """Fork workers and return their pids, which are fewer if the system refuses more processes.

        If this raises `_ZygoteLost`, none of the workers runs.
        """
        begin_read, begin_write = os.pipe()
        null = os.open(os.devnull, os.O_RDONLY)
        spec_fds: list[int] = []
        try:
            fds: list[int] = []
            for worker in workers:
                spec_fd = child.pack_spec(self._adapt_spec(worker.spec))
                spec_fds.append(spec_fd)
                fds += [spec_fd, worker.stdin or null, worker.stdout, worker.stderr]
            fds.append(begin_read)
            request = zygote.ForkRequest(len(workers))
            answer = await self._ask_zygote(
                request, fds, zygote.ForkAnswer, _FORK_TIMEOUT_S, "forking"
            )
            # Let the workers begin, now that we have their pids. Each of them waits for one byte on
            # this pipe.
            os.write(begin_write, bytes(len(answer.pids)))
        finally:
            for fd in (*spec_fds, null, begin_read, begin_write):
                os.close(fd)
        self.worker_pids.update(answer.pids)
        return answer.pids

    async def _ask_zygote[AnswerT: (zygote.PreloadAnswer, zygote.EditsAnswer, zygote.ForkAnswer)](
        self,
        request: zygote.PreloadRequest | zygote.EditsRequest | zygote.ForkRequest,
        fds: Sequence[int],
        answer_class: type[AnswerT],
        timeout: float,
        activity: str,
    ) -> AnswerT:
        """Send a request and return its answer. `activity` names the request in error texts."""
        loop = asyncio.get_running_loop()
        data = b""
        reason = f"it died while {activity}"
        async with self._lock:
            try:
                async with asyncio.timeout(timeout):
                    socket.send_fds(self._socket, [pickle.dumps(request)], fds)
                    data = await loop.sock_recv(self._socket, zygote.MAX_MESSAGE_BYTES)
            except TimeoutError:
                reason = f"{activity} took longer than {timeout:g} s"
            except OSError as error:
                reason = f"it is gone while {activity} ({error.strerror})"
            finally:
                # Close the zygote whenever its answer is missing, also after a cancellation. A late
                # answer would be mistaken for the answer to the next request.
                if not data:
                    self.close()
        if not data:
            raise _ZygoteLost(reason)
        answer = pickle.loads(data)
        if not isinstance(answer, answer_class):
            self.close()
            raise _ZygoteLost(f"it answered {answer!r} while {activity}")
        return answer

    def close(self) -> None:
        """Kill the zygote. Its workers live on."""
        self.watcher.send_signal(signal.SIGKILL)
        self._socket.close()


class Starter:
    """Starts worker processes on this host, and owns its zygotes. It belongs to one event loop."""

    def __init__(self, *, preload_timeout_s: float = 120.0) -> None:
        self._preload_timeout_s = preload_timeout_s
        self._first_zygote: _ZygoteClient | None = None
        """The zygote that was started before the job was known, until a role uses it."""
        self._zygotes: dict[_ZygoteClient, _ZygoteKey] = {}
        self._locks: dict[_ZygoteKey, asyncio.Lock] = {}
        self._failures: dict[_ZygoteKey, _PreloadFailure] = {}

    def adopt(self, zygotes: zygote.FirstZygotes, *, uses_runtime: bool) -> None:
        """Keep the first zygote that suits the job, for the first role whose environment it fits.
        End the other.
        """
        suitable = zygotes.with_node if uses_runtime else zygotes.plain
        for started in set(zygotes):
            client = _ZygoteClient(started, zygote.guess_worker_env())
            if started == suitable:
                self._first_zygote = client
            else:
                client.close()

    @property
    def zygote_pids(self) -> list[int]:
        """Return the pids of the zygotes that are running."""
        return [client.watcher.pid for client in self._list_zygote_clients() if client.is_alive()]

    async def prepare(self, specs: Sequence[child.ChildSpec]) -> None:
        """Get the zygote for these workers ready, so that `fork` takes no time.

        If there can be no zygote, this only logs why, and `fork` falls back to exec.
        """
        try:
            await self._ensure_zygote(specs)
        except _ZygoteLost as error:
            _warn_of_exec_fallback(error)

    async def fork(self, workers: Sequence[NewWorker]) -> list[int]:
        """Fork the workers of one role, or exec them if that fails. Return their pids in order.

        Their output descriptors are closed in any case. Raise `OSError` if exec fails as well.
        """
        pids: list[int] = []
        try:
            try:
                for first in range(0, len(workers), zygote.WORKERS_PER_REQUEST):
                    batch = workers[first : first + zygote.WORKERS_PER_REQUEST]
                    pids += await self._fork_batch(batch)
            except _ZygoteLost as error:
                _warn_of_exec_fallback(error)
            return pids + _exec_workers(sys.executable, workers[len(pids) :])
        finally:
            close_streams(workers)

    async def exec(self, python: str, workers: Sequence[NewWorker]) -> list[int]:
        """Start workers as fresh interpreters. Raise `OSError` if `python` cannot be executed."""
        try:
            return _exec_workers(python, workers)
        finally:
            close_streams(workers)

    def end_idle_zygotes(
        self, worker_pids: Collection[int], idle_s: float = _MAX_IDLE_S, *, keep_all: bool = False
    ) -> None:
        """End the zygotes that have had no worker for `idle_s`. Call this regularly, with the pids
        of all workers that run. With `keep_all`, as on a spare, each zygote counts as in use.
        """
        now = time.monotonic()
        running = set(worker_pids)
        for client, key in list(self._zygotes.items()):
            client.worker_pids &= running
            is_importing = self._locks[key].locked()
            if client.worker_pids or is_importing or keep_all:
                client.used_at = now
            elif now - client.used_at >= idle_s:
                client.close()
                del self._zygotes[client]

    async def end_outdated_zygotes(self) -> None:
        """End the zygotes whose preloads were edited or reinstalled, so that new workers get them
        as they are now.
        """
        # Skip the zygotes that are still importing. Their modules are as good as fresh, and ending
        # them would count as a failed import.
        ready = [client for client, key in self._zygotes.items() if not self._locks[key].locked()]
        await asyncio.gather(*(client.close_if_outdated() for client in ready))

    def close(self) -> None:
        """Kill all zygotes. This is idempotent."""
        for client in self._list_zygote_clients():
            client.close()
        self._first_zygote = None
        self._zygotes = {}

    def _list_zygote_clients(self) -> list[_ZygoteClient]:
        clients = list(self._zygotes)
        if self._first_zygote is not None:
            clients.append(self._first_zygote)
        return clients

    async def _fork_batch(self, workers: Sequence[NewWorker]) -> list[int]:
        """Start one batch of workers, which is small enough for a single request to a zygote."""
        specs = [worker.spec for worker in workers]
        client = await self._ensure_zygote(specs)
        try:
            pids = await client.fork(workers)
        except _ZygoteLost:  # The zygote was killed just now. Try once more with a new one.
            client = await self._ensure_zygote(specs)
            pids = await client.fork(workers)
        return pids + _exec_workers(sys.executable, workers[len(pids) :])

    async def _ensure_zygote(self, specs: Sequence[child.ChildSpec]) -> _ZygoteClient:
        """Return a zygote that is ready for these workers. Raise `_ZygoteLost` if none can be."""
        env = _select_env_vars(specs[0].env, _ENV_PREFIXES_READ_AT_IMPORT)
        wanted = _list_role_preloads(specs[0])
        modules: tuple[str, ...] | None = wanted
        new_reason = ""
        while modules is not None:
            key = _ZygoteKey(env, modules, specs[0].workdir if modules else "")
            async with self._locks.setdefault(key, asyncio.Lock()):
                outcome = self._failures.get(key) or self._find_zygote(key, specs)
                if outcome is None:
                    outcome = await self._start_zygote(key, specs)
            if isinstance(outcome, _ZygoteClient):
                if new_reason:
                    _warn_of_dropped_preloads(wanted, modules, new_reason)
                return outcome
            if key not in self._failures:
                self._failures[key] = outcome
                new_reason = new_reason or outcome.reason
            modules = outcome.fallback
        raise _ZygoteLost(new_reason)

    def _find_zygote(
        self, key: _ZygoteKey, specs: Sequence[child.ChildSpec]
    ) -> _ZygoteClient | None:
        """Return a running zygote that can serve these workers, and forget those that have died."""
        candidates = [client for client, its_key in self._zygotes.items() if its_key == key]
        for client in candidates:
            if not client.is_usable():
                client.close()
                del self._zygotes[client]
            elif client.can_serve(specs):
                client.used_at = time.monotonic()
                return client
        return None

    async def _start_zygote(
        self, key: _ZygoteKey, specs: Sequence[child.ChildSpec]
    ) -> _ZygoteClient | _PreloadFailure:
        env = _find_common_env(specs)
        client = self._take_first_zygote(env) or _ZygoteClient(zygote.start(env), env)
        self._zygotes[client] = key
        return await client.preload(key.preload, specs, self._preload_timeout_s) or client

    def _take_first_zygote(self, env: Mapping[str, str]) -> _ZygoteClient | None:
        first = self._first_zygote
        if first is None or not first.is_alive() or not first.has_compatible_env(env):
            return None
        self._first_zygote = None
        return first


def close_streams(workers: Sequence[NewWorker]) -> None:
    """Close the output descriptors of workers. `Starter.fork` and `exec` do this themselves."""
    for worker in workers:
        os.close(worker.stdout)
        os.close(worker.stderr)


def _select_env_vars(
    env: Mapping[str, str], prefixes: tuple[str, ...]
) -> tuple[tuple[str, str], ...]:
    """Return the environment variables that begin with one of `prefixes`, in a hashable form."""
    return tuple(
        (name, value)
        for name, value in sorted(env.items())
        if name.startswith(prefixes) and name not in _ENV_VARS_APPLIED_BY_WORKER
    )


def _list_role_preloads(spec: child.ChildSpec) -> tuple[str, ...]:
    """Return a worker's preloads, without those that all workers of its job have."""
    common = (*zygote.WORKER_MODULES, *zygote.NODE_MODULES)
    return tuple(name for name in dict.fromkeys(spec.preload) if name not in common)


def _find_common_env(specs: Sequence[child.ChildSpec]) -> dict[str, str]:
    """Return the variables that all these workers share, without those that identify a worker."""
    common = set.intersection(*(set(spec.env.items()) for spec in specs))
    return {name: value for name, value in common if name not in IDENTITY_ENV}


def _exec_workers(python: str, workers: Sequence[NewWorker]) -> list[int]:
    """Start each worker as a fresh interpreter, and return their pids."""
    *wrapper, interpreter = pythons.split_command(python)
    if wrapper and os.sep in wrapper[0]:
        wrapper[0] = os.path.abspath(wrapper[0])
    pids = []
    for worker in workers:
        # Start a wrapper in the worker's directory, since a command such as `uv run` looks for its
        # project in the current one.
        workdir = os.path.abspath(worker.spec.workdir)
        starts_in_workdir = bool(wrapper) and os.path.isdir(workdir)
        spec_fd = child.pack_spec(worker.spec._replace(workdir=workdir))
        try:
            pid = spawn.start(
                [*wrapper, *child.make_command(interpreter, spec_fd)],
                env=worker.spec.env,
                streams=spawn.StandardStreams(worker.stdin, worker.stdout, worker.stderr),
                pass_fds=[spec_fd],
                cwd=workdir if starts_in_workdir else None,
            )
        except BaseException:
            os.close(spec_fd)
            raise
        if python == sys.executable:
            os.close(spec_fd)
        else:
            # Keep our descriptor open until the process exits. A wrapper may close the inherited
            # one, as `conda run` does, and the worker then opens ours.
            wrappers.call_after_exit(pid, partial(os.close, spec_fd))
        pids.append(pid)
    return pids


def _warn_of_dropped_preloads(wanted: Sequence[str], imported: Sequence[str], reason: str) -> None:
    dropped = [name for name in wanted if name not in imported]
    logger.warning(
        "%s cannot be imported before the workers are forked, so they start more slowly: %s",
        dropped[0],
        reason,
    )


def _warn_of_exec_fallback(error: _ZygoteLost) -> None:
    if error.reason:
        logger.warning("workers are started by exec, not forked: %s", error)
