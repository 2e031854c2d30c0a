"""What a worker process does: identity, stop requests, running the entry, leaving with the right code.

`main(spec)` is called once in a process that was forked or started for one worker, on its main
thread, with streams, environment and directory in place; it returns the exit code. What a normal
interpreter exit does for a program (threads joined, exit handlers run, files flushed) has happened by
then, so the caller may end the process at once.

How entries are found, called and told about is `worker/entrypoint.py`'s; GPU and process group `worker/rank_setup.py`'s;
the node `worker/node.py`'s and, on its own thread, `worker/node_thread.py`'s.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from runtime.base import alarms, gpu
from runtime.base.program import get_failure, set_exit_code
from runtime.calls import context, method
from runtime.errors import Closed, MisuseError
from runtime.processes import spawn
from runtime.worker import debugging, entrypoint, rank_setup
from runtime.worker.identity import Worker, current_worker, set_identity

if TYPE_CHECKING:
    from runtime.base.threads import ThreadRunner
    from runtime.calls.user_loop import UserLoop
    from runtime.plan.worker_spec import WorkerSpec
    from runtime.worker.node_thread import NodeThread

logger = logging.getLogger(__name__)

_USAGE = 2
_STOPPED = 128 + signal.SIGTERM
_NODE_CLOSE_S = 3.0
_OUTLIVE_S = 60.0
"""How long a rank under torchrun, srun or mpirun stays for the items of its queues: nobody can tell it to go."""
_ALL_DECLARED_S = 5.0
_STOP_FOLLOWS_S = 2.0
"""How long after the end of a driver's queue a helper may hear that the job ends."""


# -- the run ----------------------------------------------------------------------------------


def main(spec: WorkerSpec) -> int:
    """Do what `spec` says and give the exit code. Once in a process, on its main thread."""
    set_identity(spec)
    # In `spec.path`, "" stands for Python's own folders, which this host has in `sys.path`.
    installed = (*spec.path, "").index("")
    sys.path[:] = [*spec.path[:installed], *sys.path, *filter(None, spec.path[installed:])]
    # What multiprocessing's tracker removes after a worker that was killed is no news of its own.
    sys.warnoptions.append("ignore:resource_tracker:UserWarning")
    return _Run(current_worker()).to_the_end()


class _HandlerRunner:
    """Runs plain RPC handlers: on the main thread where that serves, else on a thread of its own.

    Which of the two is known when the entry has been loaded; calls that come before that wait.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread: ThreadRunner | None = None

    def submit(self, work: Callable[[], None]) -> None:
        with self._lock:
            if self._thread is not None:
                self._thread.submit(work)
            else:
                self._queue.put(work)

    def use_thread(self) -> None:
        """Run handlers beside the main thread, those that wait already first."""
        from runtime.base.threads import ThreadRunner

        with self._lock:
            if self._thread is None:
                self._thread = ThreadRunner("runtime-handlers")
                while not self._queue.empty():
                    if (work := self._queue.get()) is not None:
                        self._thread.submit(work)

    def serve(self, after_each: Callable[[], None]) -> None:
        """Run handlers on this thread until `stop`; those that wait then are run first."""
        after_each()
        while (work := self._queue.get()) is not None:
            try:
                work()
            except SystemExit as error:
                logger.error("a handler asked to exit (%s): its caller was told so", error.code)
            except Exception:
                logger.exception("a handler failed after it was answered")
            del work  # It holds the arguments, and the next call may be long in coming.
            after_each()

    def stop(self) -> None:
        """End `serve`. Safe in a signal handler."""
        self._queue.put(None)


class _Stages:
    """Runs the parts of a function or class entry on the main thread, all with one event loop."""

    def __init__(self) -> None:
        self._loop: UserLoop | None = None

    def prepare(self) -> None:
        """Give the main thread the user loop. The entry's module may ask for it when imported."""
        from runtime.calls import user_loop  # A script may never need asyncio.

        self._loop = user_loop.adopt_main_thread()

    def construct(self, cls: Callable[[], Any]) -> Any:
        """Make the instance of a class entry."""
        from runtime.calls import user_loop

        user_loop.restore_on_main_thread()
        return cls()

    def run(self, stage: Callable[..., Any], *args: Any) -> None:
        """Run a plain or async stage to its end."""
        assert self._loop is not None
        result = stage(*args)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise MisuseError(
                f"{result.__name__}() is a generator that nobody reads: put its items into a "
                "DataQueue, or yield them from an @rpc method"
            )
        if inspect.iscoroutine(result):
            self._loop.run_stage(result)

    def run_main(self, stage: Callable[..., Any], *args: Any) -> None:
        """Run the entry's function, or its `run` method."""
        from runtime.calls import user_loop

        with user_loop.refuse_tasks():
            self.run(stage, *args)

    def go_on(self) -> None:
        """Let the tasks run that the main thread has created, on the GPU that it has chosen."""
        assert self._loop is not None
        gpu.adopt_main_threads_choice()
        self._loop.follow_gpu()
        self.start_tasks()

    def start_tasks(self) -> None:
        """Let the tasks run that plain code on the main thread has created."""
        from runtime.calls import user_loop

        if self._loop is not None:
            # The next plain code needs the loop, even if this has called `asyncio.run`.
            user_loop.restore_on_main_thread()
            self._loop.start_tasks()

    def close(self) -> None:
        """Cancel the tasks that the stages have left, and wait for them."""
        if self._loop is not None:
            self._loop.end_program()


class _Run:
    """One worker's way from its entry to its exit code."""

    def __init__(self, worker: Worker) -> None:
        self._worker, self._spec, self._stop = worker, worker._spec, worker._stop_request
        self._pid = os.getpid()
        self._loaded = False
        """The entry has been found, imported and checked. What fails before that is never restarted."""
        self._reported: BaseException | None = None
        self._handlers = _HandlerRunner()
        self._peer: NodeThread | None = None
        self._to_declare: set[str] = set()
        self._stages = _Stages()
        self._starting = threading.RLock()

    @property
    def _grace(self) -> float:
        return max(
            self._spec.shutdown_timeout_s, round((self._stop.deadline or 0.0) - time.monotonic())
        )

    def to_the_end(self) -> int:
        error: BaseException | None = None
        try:
            self._stop.serves = not self._spec.job.roles[self._spec.info.role].driver
            self._stop.install()
            alarms.warn_off_main_thread()
            if not os.environ.get("PYTHONBREAKPOINT"):
                sys.breakpointhook = partial(debugging.on_breakpoint, self._spec.info.name)
            for number in spawn.WARNING_SIGNALS:  # the agent gets them, too, and sends SIGTERM
                signal.signal(number, signal.SIG_IGN)
            if self._spec.entry.form == "object":
                self._run_object()
            else:
                self._run_program()
        except BaseException as raised:  # noqa: BLE001 - the user's program ends here, however it does
            error = raised
        return self._leave(error)

    # -- scripts and modules ------------------------------------------------------------------

    def _run_program(self) -> None:
        entry = self._spec.entry
        prepare = entrypoint.prepare_script if entry.form == "script" else entrypoint.prepare_module
        self._handlers.use_thread()
        program = prepare(entry)
        self._loaded = True
        self._to_declare = set(program.rpc_names)
        context.set_unclaimed_spec(self._spec)
        context.start_on_first_use(self._start_for_program)
        if not program.own_node:
            method.set_export_listener(self._declared)
        with rank_setup.prepare_rank(self._spec), self._ending_with_job():
            entrypoint.run_program(program)

    def join_from_program(self, rpc_names: frozenset[str]) -> None:
        """Of a program that runs already: connect, and let others know when it is fit to be called."""
        self._to_declare = set(rpc_names)
        alarms.warn_off_main_thread()
        self._handlers.use_thread()
        on_main = threading.current_thread() is threading.main_thread()
        if on_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            self._stop.install()
        self._start_for_program()

    def quit_from_program(self, *, leave: bool) -> None:
        """End what `join_from_program` began. Not `leave`: others hear of the process's end from the agent."""
        if self._peer is None or os.getpid() != self._pid:
            return
        if not leave and not hasattr(sys, "last_value"):  # of an exception that ended the program
            self._see_through(self._peer, _OUTLIVE_S)
        self._stop.give_back()
        if leave and self._peer.running:
            self._peer.run(self._peer.node.control.leave(final=True))
        self._peer.stop(_NODE_CLOSE_S, leave=False)

    def _start_for_program(self) -> None:
        with self._starting:
            if context.get_installed() is not None:
                return
            gpu.adopt_main_threads_choice()
            peer = self._begin_node()
            peer.start(self._spec.start_timeout_s)
            method.set_export_listener(self._declared)
            self._join_when_declared()
            if not peer.node.joined:
                # A decorator around @rpc may hide a function from us: others must not wait for ever.
                peer.call_soon(peer.node.join_later, _ALL_DECLARED_S)

    def _declared(self, function: Callable[..., Any]) -> None:
        """The program has defined an `@rpc` function of its own; with the last one it can be found."""
        if self._peer is None or not self._peer.running:
            self._start_for_program()  # which comes back here, for each function defined so far
            return
        gpu.adopt_main_threads_choice()
        self._peer.node.endpoint.export_function(function)
        self._to_declare.discard(function.__name__)
        self._join_when_declared()

    def _join_when_declared(self) -> None:
        if not self._to_declare and self._peer is not None:
            self._peer.run(self._peer.node.join())

    def _begin_node(self) -> NodeThread:
        if self._peer is None:
            from runtime.worker.node import Node
            from runtime.worker.node_thread import NodeThread

            prepare = rank_setup.HandlerGpu(self._spec).enter
            make = partial(Node.from_spec, self._spec, runner=self._handlers, prepare=prepare)
            self._peer = NodeThread(make, on_failure=self._handlers.stop)
        self._peer.begin()
        return self._peer

    # -- objects ------------------------------------------------------------------------------

    def _run_object(self) -> None:
        spec, target = self._spec, self._spec.entry.target
        peer = self._begin_node()
        context.start_on_first_use(lambda: peer.start(spec.start_timeout_s))
        self._stages.prepare()
        loaded = entrypoint.load_target(spec.entry)
        is_class = inspect.isclass(loaded.callable)
        if is_class:
            entrypoint.check_constructor(loaded.callable, target)
        else:
            arguments = entrypoint.arguments_for(loaded.callable, self._config, target)
        self._loaded = True
        peer.start(spec.start_timeout_s)
        endpoint = peer.node.endpoint
        if (
            is_class
            and not entrypoint.has_stage(loaded.callable, "run")
            and spec.job.roles[spec.info.role].driver
        ):
            peer.run(peer.node.control.ask("membership", {"op": "serves"}))
            self._stop.serves = True
        for function in method.list_rpc_functions(loaded.module):
            endpoint.export_function(function)
        with rank_setup.prepare_rank(spec):
            if is_class:
                self._run_instance(self._stages.construct(loaded.callable), peer)
                return
            self._handlers.use_thread()
            peer.run(peer.node.join())
            with self._ending_with_job():
                self._stages.run_main(loaded.callable, *arguments)
            self._serve_on(peer)

    def _run_instance(self, instance: Any, peer: NodeThread) -> None:
        serves, endpoint = not entrypoint.has_stage(instance, "run"), peer.node.endpoint
        if method.find_rpc_methods(type(instance)):
            endpoint.export_instance(None, instance)
        if not serves:
            self._handlers.use_thread()
        try:
            # Both the constructor and `setup` may choose the GPU that handlers are to use.
            self._stages.go_on()
            self._call_if_there(instance, "setup")
            self._stages.go_on()
            if (
                serves
                and not endpoint.list_exports()
                and not peer.run(peer.node.control.list_owned_names())
            ):
                raise MisuseError(
                    f"entry {self._spec.entry.target!r} has neither run() nor an @rpc method, and owns no "
                    "queue: nothing to do"
                )
            # Known to others only now: calls that come before the set-up is done wait at the caller.
            peer.run(peer.node.join())
            if serves:
                self._serve(peer)
            else:
                with self._ending_with_job():
                    self._stages.run_main(instance.run)
                self._serve_on(peer)
        except BaseException as error:
            self._report(error)  # before a teardown that may hang
            with entrypoint.bounded("teardown()", self._grace, entrypoint.exit_code(error)):
                self._tear_down_after(instance)
            raise
        limit = self._grace if self._stop.is_requested else self._spec.start_timeout_s
        with entrypoint.bounded("teardown()", limit, 1):
            self._call_if_there(instance, "teardown")

    def _serve(self, peer: NodeThread) -> None:
        self._stop.leave_to(self._handlers.stop)
        self._handlers.serve(after_each=self._stages.start_tasks)
        if not self._stop.is_requested:
            raise Closed("this worker cannot serve calls any more: its node failed") from peer.error

    def _serve_on(self, peer: NodeThread) -> None:
        """The entry has returned. A role that is no driver answers calls until the job ends."""
        if (
            not self._spec.job.roles[self._spec.info.role].driver
            and peer.node.endpoint.list_exports()
        ):
            self._serve(peer)

    def _call_if_there(self, instance: Any, name: str) -> None:
        if entrypoint.has_stage(instance, name):
            self._stages.run(getattr(instance, name))

    def _tear_down_after(self, instance: Any) -> None:
        try:
            self._call_if_there(instance, "teardown")
        except (Exception, SystemExit):
            logger.exception("teardown() failed as well")

    def _config(self) -> Any:
        return self._worker.job_info.user_config

    # -- leaving ------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _ending_with_job(self) -> Iterator[None]:
        """A driver's queues close just before the helpers are asked to stop. One that meets that has not failed."""
        try:
            yield
        except Closed:
            helper = not self._spec.job.roles[self._spec.info.role].driver
            if helper and self._worker.stop_event.wait(_STOP_FOLLOWS_S):
                raise SystemExit(_STOPPED) from None
            raise

    def _report(self, error: BaseException | None) -> None:
        if error is None or error is self._reported or not entrypoint.is_failure(error):
            return
        self._reported = error
        progress = self._worker.progress
        # In a child that the program forked, the error file is not ours to write.
        path = self._spec.error_file if os.getpid() == self._pid else ""
        is_final = not self._loaded or isinstance(error, rank_setup.TooFewGpusError)
        entrypoint.report_error(error, path, progress.step if progress else None, final=is_final)

    def _leave(self, error: BaseException | None) -> int:
        """What a normal interpreter exit does, then the end of the node."""
        self._stop.leave_to(lambda: None)
        wrong_entry = not self._loaded and isinstance(error, MisuseError)
        code = _USAGE if wrong_entry else entrypoint.exit_code(error)
        self._report(error)
        set_exit_code(code)
        limit = self._grace if code or self._stop.is_requested else None
        with entrypoint.bounded("what the program left running", limit, code):
            entrypoint.finish_program(self._stages.close)
        failure = self._find_late_failure(code)
        if failure is not None:
            code = 1
            self._report(failure)
        if self._peer is not None and os.getpid() == self._pid:
            if code == 0:
                self._see_through(self._peer)
            self._peer.stop(_NODE_CLOSE_S, leave=code == 0)
        return code

    def _find_late_failure(self, code: int) -> Exception | None:
        """Return what has gone wrong behind the back of a program that has not failed itself."""
        if code == 0:
            return _failed_save() or get_failure()
        # After somebody else's SIGTERM the exit code has to stay, for the worker to be restarted.
        if code == _STOPPED and self._stop.is_from_agent:
            return _failed_save()
        return None

    def _see_through(self, peer: NodeThread, limit: float | None = None) -> None:
        """Stay for what others want of this process, until all drivers have returned, or for `limit` seconds."""
        installed = context.get_installed()
        if installed is None or not installed.before_leaving or not peer.running:
            return
        over: SimpleQueue[None] = SimpleQueue()  # its `put` is safe in a signal handler
        if not self._stop.is_requested:
            self._stop.serves = limit is None  # Only our own agents stop a job in order.
            self._stop.leave_to(partial(over.put, None))
        elif not self._stop.ends_job():
            return
        peer.call_soon(peer.node.see_through, partial(over.put, None))
        with contextlib.suppress(Empty):
            over.get(timeout=limit)


def _failed_save() -> Exception | None:
    """What went wrong with a checkpoint in the background, if the program has not asked. They are all
    written by now: the end of a program waits for their threads."""
    unseen = sys.modules.get("runtime.checkpoint.background_saves")
    failure: Exception | None = None if unseen is None else unseen.unseen_failure()
    return failure


# -- in somebody else's job -------------------------------------------------------------------


class Guest:
    """The worker that a program has become which torchrun, srun or mpirun has started (`worker/embedded.py`).

    The program's end stays its own: nothing is said to the job then, its agent sees how it ends.
    """

    def __init__(self, spec: WorkerSpec, rpc_names: frozenset[str]) -> None:
        """Join the job; others find this process once all `rpc_names` are declared. SIGTERM becomes a stop request
        where nobody handles it."""
        set_identity(spec)
        self.worker = current_worker()
        self._run = _Run(self.worker)
        self._run.join_from_program(rpc_names)

    def close(self, *, leave: bool) -> None:
        """End the connections. `leave`: the process goes on without the job, which others are told."""
        self._run.quit_from_program(leave=leave)
