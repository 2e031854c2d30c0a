"""Run the zygote: a fork server that imports the heavy modules once and is forked for each worker.

The zygote has one thread and no event loop. Its agent (`starter.py`) tells it over a unix socket
pair what to import and then, again and again, to fork workers. Each worker's spec and standard
streams travel beside the request, as descriptors.

Workers are forked by an intermediate process that exits at once, so that they become children of
the agent. One intermediate process forks all workers of a request, because forking a process with
torch in it costs some milliseconds. A worker begins only when the agent has its pid, which a byte
in a pipe signals. So if the zygote is killed halfway, no worker of the request runs, and the
request can be repeated.

A fork copies only one thread. After the imports the zygote therefore looks for what must not be
forked: OpenMP threads, CUDA, a zmq context, a connection, or any other thread. It reports that, and
the variables that the imports have read and set. The agent decides which workers it can serve.

The zygote exits when its socket closes. Its death does not affect the workers. The reaper imports
this module, so its messages are pickled named tuples, which need no library.

The first zygote is a fork of the agent. Imports are nearly all that a launch costs, so the agent
imports what both need, and forks before it has a loop or knows the job. For that it is started with
the variables that a worker's interpreter reads at its start (`tunables.py`). It forks once before
it imports what calls need and once after, and keeps the zygote that fits the job. Later zygotes are
new interpreters.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import signal
import socket
import stat
import sys
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager, suppress
from types import ModuleType
from typing import NamedTuple

from runtime.base.user_program.start_variables import VariableChanges, find_changes
from runtime.processes import child, exit_handlers, spawn, titles
from runtime.processes.tunables import make_zygote_variables

WORKER_MODULES = (
    "runtime.plan.worker_spec",
    "runtime.worker.main",
    "runtime.worker.watcher.answers",
)
"""The modules that every worker imports.

They read no environment variable of a role, so a zygote can import them before it knows its role.
"""

NODE_MODULES = ("runtime.worker.node", "runtime.transport.host")
"""More such modules, for the workers of a job that uses this package."""

_NODE_MODULES_OF_AGENT = ("runtime.calls.endpoint", "runtime.control.client")
"""What the agent needs of those. This list affects only the speed."""

_ARROW_ALLOCATOR_VARIABLE = "JE_ARROW_MALLOC_CONF"

MAX_MESSAGE_BYTES = 64 * 1024

FDS_PER_WORKER = 4
"""The number of descriptors for each worker: its spec, and its three standard streams."""

WORKERS_PER_REQUEST = 63
"""The most workers in one request. The kernel passes at most 253 descriptors with a message."""


class PreloadRequest(NamedTuple):
    """Import the modules of the attached `ChildSpec`, under its environment."""

    node_modules: list[str]
    """Those of `NODE_MODULES` to import first."""


class PreloadAnswer(NamedTuple):
    """The zygote's answer to a `PreloadRequest`."""

    fork_hazard: str | None
    """Why the zygote must not be forked, or None if it may be."""
    read_variables: set[str]
    changed_variables: VariableChanges
    has_torch: bool


class EditsRequest(NamedTuple):
    """Look whether the file of a preloaded module has changed since its import."""


class EditsAnswer(NamedTuple):
    """The zygote's answer to an `EditsRequest`."""

    has_edits: bool


class ForkRequest(NamedTuple):
    """Fork `worker_count` workers.

    `FDS_PER_WORKER` descriptors are attached for each, and then the pipe that lets them begin.
    """

    worker_count: int


class ForkAnswer(NamedTuple):
    """The zygote's answer to a `ForkRequest`."""

    pids: list[int]
    """The pids of the workers, in order. Some are missing if the system refused more processes."""


class StartedZygote(NamedTuple):
    """A zygote's pid, and the agent's end of its socket."""

    pid: int
    control_fd: int


class FirstZygotes(NamedTuple):
    """The zygotes that an agent starts before it knows its job. They may be one and the same."""

    plain: StartedZygote
    """The one for a job that does not use this package."""
    with_node: StartedZygote


def start(env: Mapping[str, str]) -> StartedZygote:
    """Start a zygote with `env`, as a child of this process. Raise `OSError` if that fails."""
    agent_end, zygote_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with zygote_end:
        code = spawn.make_bootstrap_code(__name__, zygote_end.fileno(), os.getpid())
        try:
            pid = spawn.start(
                # With -u the C library's printf is unbuffered, too.
                [sys.executable, "-u", "-c", code],
                env=env,
                # Send standard output to the agent's standard error, since what modules print at
                # import belongs to no worker.
                streams=spawn.StandardStreams(stdout=2, stderr=2),
                pass_fds=[zygote_end.fileno()],
            )
        except OSError:
            agent_end.close()
            raise
    return StartedZygote(pid, agent_end.detach())


def start_first(agents_own_fd: int, *, may_fork: bool) -> FirstZygotes:
    """Start zygotes before the agent's own imports, on the chance that one will fit the job.

    They are forks of the agent if possible, and close `agents_own_fd`.
    """
    env = guess_worker_env()
    # Start a new interpreter if workers need another environment than ours, since some variables
    # take effect only at exec.
    if not may_fork or env != dict(os.environ):
        started = start(env)
        return FirstZygotes(plain=started, with_node=started)

    plain = _import_and_fork(WORKER_MODULES, [agents_own_fd])
    with_node = _import_and_fork(_NODE_MODULES_OF_AGENT, [agents_own_fd, plain.control_fd])
    return FirstZygotes(plain, with_node)


def _import_and_fork(modules: Sequence[str], agents_own_fds: Sequence[int]) -> StartedZygote:
    """Import `modules` in the agent, and fork a zygote that has them."""
    for name in modules:
        importlib.import_module(name)
    # The collector does not touch frozen objects, so both processes go on sharing their pages.
    gc.freeze()
    agent_pid = os.getpid()
    agent_end, zygote_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pid = os.fork()
    if pid == 0:
        agent_end.close()
        for fd in agents_own_fds:
            os.close(fd)
        _detach_from_agent()
        main(zygote_end.detach(), agent_pid)
        os._exit(0)
    zygote_end.close()
    return StartedZygote(pid, agent_end.detach())


def _detach_from_agent() -> None:
    """Give a fork of the agent the session and the descriptors that `start` gives a zygote."""
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.close(null)
    os.dup2(2, 1)
    # Close the inheritable descriptors, which are those that the agent has got from whoever started
    # it.
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # This was the descriptor with which the directory was listed.
            if fd > 2 and os.get_inheritable(fd):
                os.close(fd)


def guess_worker_env() -> dict[str, str]:
    """Return the environment of workers, as far as it is known before the job is."""
    return {**os.environ, **make_zygote_variables(os.environ)}


def main(control_fd: int, agent_pid: int) -> None:
    """Serve requests until the agent closes its end. In a forked worker this never returns."""
    # The launcher handles these signals. Workers get their default handlers back.
    for number in (signal.SIGINT, signal.SIGHUP, *spawn.WARNING_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
    child.restore_path()
    if not spawn.die_with_parent(agent_pid):
        return
    titles.set_command_line("runtime zygote")
    titles.set_name("runtime-zygote")
    for name in WORKER_MODULES:
        child.try_to_import(name)
    spec = _ZygoteServer(socket.socket(fileno=control_fd), agent_pid).serve()
    if spec is not None:
        child.exit_quickly(child.run_worker(spec))


class _ZygoteServer:
    """The zygote's request loop.

    A forked worker returns through the methods of this class, which hand its spec up to `main`.
    In the zygote itself they return None.
    """

    def __init__(self, control: socket.socket, agent_pid: int) -> None:
        self._control_socket = control
        self._agent_pid = agent_pid
        self._change_times: dict[str, int | None] = {}
        """By the file of each preloaded module, its time of change when it was imported."""

    def serve(self) -> child.ChildSpec | None:
        """Answer requests until the socket closes."""
        max_fds = FDS_PER_WORKER * WORKERS_PER_REQUEST + 1
        while True:
            data, fds, _, _ = socket.recv_fds(self._control_socket, MAX_MESSAGE_BYTES, max_fds)
            if not data:
                return None
            match pickle.loads(data):
                case PreloadRequest(node_modules):
                    for name in node_modules:
                        child.try_to_import(name)
                    self._preload_modules(child.read_spec(fds[0]))
                case EditsRequest():
                    self._send_answer(EditsAnswer(self._has_edited_preloads()))
                case ForkRequest(worker_count):
                    spec = self._fork_via_intermediate_process(worker_count, fds)
                    if spec is not None:
                        return spec
                case unknown:
                    raise TypeError(f"the zygote knows no request {unknown!r}")

    def _preload_modules(self, spec: child.ChildSpec) -> None:
        child.replace_environment(spec.env)
        env_before = dict(os.environ)
        files_before = _list_module_files()
        with (
            _work_in(spec.workdir),
            _prevent_arrow_thread(),
            _record_read_variables() as read_variables,
        ):
            for name in spec.preload:
                child.try_to_import(name)
        for file in _list_module_files() - files_before:
            self._change_times[file] = _read_change_time(file)
        if spec.preload:
            exit_handlers.leave_out_existing_handlers()
        answer = PreloadAnswer(
            fork_hazard=find_fork_hazard({self._control_socket.fileno()}),
            read_variables=read_variables,
            changed_variables=find_changes(env_before, os.environ),
            has_torch="torch" in sys.modules,
        )
        # The collector does not touch frozen objects, so workers go on sharing their pages.
        gc.freeze()
        self._send_answer(answer)

    def _has_edited_preloads(self) -> bool:
        return any(_read_change_time(file) != time for file, time in self._change_times.items())

    def _fork_via_intermediate_process(
        self, count: int, fds: Sequence[int]
    ) -> child.ChildSpec | None:
        """Have an intermediate process fork the workers, and answer with their pids."""
        pids_read, pids_write = os.pipe()
        intermediate_pid = os.fork()
        if intermediate_pid == 0:
            os.close(pids_read)
            return self._fork_workers(count, fds, pids_write)
        for fd in (*fds, pids_write):
            os.close(fd)
        with open(pids_read) as pipe:
            pids = [int(word) for word in pipe.read().split()]
        spawn.reap(intermediate_pid)
        self._send_answer(ForkAnswer(pids))
        return None

    def _fork_workers(self, count: int, fds: Sequence[int], pids_fd: int) -> child.ChildSpec:
        """Fork the workers, write their pids to `pids_fd`, and exit. Only workers return."""
        pids = []
        # Fork only as many workers as there are descriptors for. At its limit of open files, this
        # process receives fewer descriptors than were sent.
        for index in range(min(count, (len(fds) - 1) // FDS_PER_WORKER)):
            try:
                pid = os.fork()
            except OSError:  # The agent starts the remaining workers by exec.
                break
            if pid == 0:
                os.close(pids_fd)
                return self._set_up_worker(fds, index)
            pids.append(pid)
        os.write(pids_fd, " ".join(map(str, pids)).encode())
        os._exit(0)

    def _set_up_worker(self, fds: Sequence[int], index: int) -> child.ChildSpec:
        """Prepare a newly forked worker: close the descriptors of the others, wait until the agent
        lets it begin, and return its spec.
        """
        offset = index * FDS_PER_WORKER
        spec_fd, *streams = fds[offset : offset + FDS_PER_WORKER]
        begin_fd = fds[-1]
        for fd in set(fds) - {spec_fd, *streams, begin_fd}:
            os.close(fd)
        self._control_socket.close()
        child.detach_from_zygote(streams)
        if not os.read(begin_fd, 1):
            os._exit(1)  # The agent has not learnt our pid, and repeats its request.
        os.close(begin_fd)
        # The intermediate process has exited by now, so the agent, as subreaper, is our parent.
        if not spawn.die_with_parent(self._agent_pid):
            os._exit(1)
        return child.read_spec(spec_fd)

    def _send_answer(self, answer: PreloadAnswer | EditsAnswer | ForkAnswer) -> None:
        self._control_socket.sendall(pickle.dumps(answer))


def _list_module_files() -> set[str]:
    """Return the files of all imported modules."""
    modules = [module for module in sys.modules.values() if issubclass(type(module), ModuleType)]
    # Bypass the module's own attribute lookup, with which a lazy module would load itself or import
    # others.
    files = [object.__getattribute__(module, "__dict__").get("__file__") for module in modules]
    return {file for file in files if isinstance(file, str)}


def _read_change_time(file: str) -> int | None:
    try:
        return os.stat(file).st_mtime_ns
    except OSError:
        return None


@contextmanager
def _work_in(workdir: str) -> Iterator[None]:
    """Let imports resolve relative paths, such as that of a cache, as they would in a worker."""
    with ExitStack() as stack:
        with suppress(OSError):  # The workers themselves report a bad working directory.
            stack.enter_context(chdir(workdir))
        yield


@contextmanager
def _prevent_arrow_thread() -> Iterator[None]:
    """Keep pyarrow's allocator from starting its background thread, which no fork would have."""
    if _ARROW_ALLOCATOR_VARIABLE in os.environ:
        yield
        return
    # Use `putenv`, which only C code sees. A change of `os.environ` would count as a variable that
    # the imports have set.
    os.putenv(_ARROW_ALLOCATOR_VARIABLE, "background_thread:false")
    try:
        yield
    finally:
        os.unsetenv(_ARROW_ALLOCATOR_VARIABLE)


@contextmanager
def _record_read_variables() -> Iterator[set[str]]:
    """Collect the names of the variables that Python code asks `os.environ` for, set or not.

    Going through all variables, as tqdm does in search of its own, asks for none of them.
    """
    read_names: set[str] = set()
    listed_names_by_id: dict[int, str] = {}
    plain_class = type(os.environ)

    class RecordingEnviron(plain_class):  # type: ignore[valid-type,misc]
        def __iter__(self) -> Iterator[str]:
            for name in super().__iter__():
                listed_names_by_id[id(name)] = name
                yield name

        def __getitem__(self, name: str) -> str:
            if id(name) not in listed_names_by_id:
                read_names.add(str(name))
            value: str = super().__getitem__(name)
            return value

    # Change the class of `os.environ` instead of replacing the object, since modules keep
    # references to it.
    os.environ.__class__ = RecordingEnviron
    try:
        yield read_names
    finally:
        os.environ.__class__ = plain_class


def find_fork_hazard(own_fds: set[int]) -> str | None:
    """Return why this process must not be forked any more, or None if it may be.

    `own_fds` are the sockets that are allowed to be open.
    """
    main_thread = threading.main_thread()
    thread_names = [thread.name for thread in threading.enumerate() if thread is not main_thread]
    if thread_names:
        return f"a Python thread is running: {', '.join(thread_names)}"

    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return "CUDA is initialized"

    if _has_open_zmq_context():
        return "a zmq context is open"

    # Make the trial fork before counting the native threads. Some libraries stop their threads
    # before a fork, as numpy's OpenBLAS does, and only the threads that remain are a hazard.
    if not _can_fork_use_cuda():
        return "CUDA's driver is initialized, as by torch.cuda.is_available()"
    native_threads = len(os.listdir("/proc/self/task")) - 1
    if native_threads > 0:
        return (
            f"{native_threads} native threads are running (a parallel operation was executed; "
            "OpenMP threads do not survive a fork)"
        )
    return _find_unsafe_descriptor(own_fds)


def _can_fork_use_cuda() -> bool:
    """Fork a throwaway child, and return whether torch would let it use CUDA."""
    is_in_bad_fork = getattr(sys.modules.get("torch.cuda"), "_is_in_bad_fork", lambda: False)
    with warnings.catch_warnings():
        # Silence Python's warning about forking while native threads run, since that is the very
        # case that we are testing.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        os._exit(int(is_in_bad_fork()))
    _, status = spawn.reap(pid)
    return status == 0


def _has_open_zmq_context() -> bool:
    """Return whether any module has created a zmq context, and has not closed it."""
    zmq = sys.modules.get("zmq")
    if zmq is None:
        return False
    context_class = zmq.Context
    # Avoid `isinstance`, which reads each object's `__class__`. Some proxy objects warn when that
    # is read.
    return any(
        issubclass(type(candidate), context_class) and not candidate.closed
        for candidate in gc.get_objects()
    )


def _find_unsafe_descriptor(own_fds: set[int]) -> str | None:
    """Describe an open socket or GPU device that workers would inherit, if there is one."""
    for name in os.listdir("/proc/self/fd"):
        fd = int(name)
        try:
            if fd > 2 and fd not in own_fds and stat.S_ISSOCK(os.fstat(fd).st_mode):
                return f"a socket is open (descriptor {fd})"
            target = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:  # This was the descriptor with which the directory was listed.
            continue
        if target.startswith("/dev/nvidia"):
            return f"{target} is open"
    return None
