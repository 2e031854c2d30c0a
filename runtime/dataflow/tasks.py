"""Runs one replica from its constructor to its `close`, on a thread or in a process.

This is the part that operators and services share. A task reports its counts, its dead letters and
its end to the dispatcher's queue.

Stop signals are acknowledged only at the very end, so a replica that is restarted gets them again.
A replica that has finished closes its queue, so that no restart does its work again.
"""

from __future__ import annotations

import inspect
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from types import CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime.base import gpu
from runtime.base.concurrency.threads import start_daemon
from runtime.base.exports import export_lazily
from runtime.dataflow import callables
from runtime.dataflow.contexts import BaseRuntimeContext
from runtime.dataflow.packets import Packet, pack, unpack
from runtime.dataflow.queues import Aborted
from runtime.dataflow.service_calls import NoService
from runtime.errors import MisuseError, RuntimeFault
from runtime.wire import codec

# Pickles of version 0.1 look for `TaskFactory` in this module. Export it lazily, since the module
# that defines it imports this one.
if TYPE_CHECKING:
    from runtime.dataflow import TaskFactory as TaskFactory

export_lazily(__name__)

_THREAD_END_TIMEOUT_S = 5.0
_MAX_LOGGED_ERRORS = 3
"""How many tolerated errors a replica logs. Later ones are only counted."""


class NotRun(MisuseError):
    """An operator has returned a coroutine or a generator that nothing will run.

    This fails the task, whatever `on_error` says.
    """

    @classmethod
    def from_result(cls, result: Any) -> NotRun:
        """Return the error for the coroutine or generator that an operator has returned."""
        if isinstance(result, GeneratorType):
            return cls(f"{result.__qualname__}() yields, so it never runs; use flat_map for that")
        if isinstance(result, CoroutineType):
            result.close()  # Otherwise Python warns that it was never awaited.
        return cls(
            f"{result.__qualname__}() is `async def`, so it never runs; put async code into a "
            "service"
        )


class DeadLetter(NamedTuple):
    """An error that an operator has raised, with the packet that caused it (None in a source)."""

    operator: str
    replica: int
    packet: Packet | None
    error: str
    traceback: str


class TaskReport(NamedTuple):
    """The message in which a task tells the dispatcher how it is doing."""

    task: tuple[str, int]
    """The name of the node, and the index of the replica."""
    attempt: int
    """How often the replica has been restarted."""
    counts: dict[str, int]
    """The items in, items out and errors since the replica's last start, as in `Result.counts`."""
    status: str
    """The new status, or "" if it has not changed."""
    letter: DeadLetter | None = None
    cause: Any = None
    """The exception behind the status "failed". It is packed if it crosses processes."""


class ReplicaTask:
    """The base of the tasks of operators and services.

    `status` is "created", "running", "finished", "failed", or "stopped" for a task that was ended
    early.
    """

    def __init__(self, ctx: BaseRuntimeContext) -> None:
        self.ctx = ctx
        self.status = "created"
        self.operator: Any = None
        self.on_opened: Callable[[], None] = lambda: None
        self._node = ctx.wiring.node
        self._thread: threading.Thread | None = None
        self._items_in = 0
        self._items_out = 0
        self._error_count = 0
        self._late_acks: list[Callable[[], object]] = []
        """The acknowledgements that are held back until the task has finished."""
        self._failed_packet: Packet | None = None
        self._is_open = False
        ctx._on_callback_error = self._on_callback_error

    def start(self) -> None:
        """Run the task on a thread."""
        name = f"{self.ctx.name}-{self.ctx.parallel_index}"
        self._thread = start_daemon(name, gpu.bind_to_current(self.run))

    def stop(self) -> None:
        """End the task after the current item."""
        self.ctx.aborted.set()

    def cleanup(self, timeout: float = _THREAD_END_TIMEOUT_S) -> None:
        """Wait for the task's thread, and warn if it has not ended after `timeout` seconds."""
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                self.ctx.logger.warning(
                    "%s does not return, and its thread is left behind", self._thread.name
                )

    def run(self) -> None:
        """Construct and open the operator, process its input, and close it."""
        try:
            if not self._has_finished_before():
                self._open()
                self.on_opened()
                self._report("running")
                self._process()
            self._finish()
        except Aborted:
            self.status = "stopped"
        except BaseException as error:  # noqa: BLE001 - it is raised by `submit`
            self._fail(error, self._failed_packet)
        finally:
            self.stop()
            try:
                with suppress(Aborted):
                    self._close()
            except Exception:
                self.ctx.logger.exception("close() of %s has failed, too", self.ctx.name)
            self._release()

    # -- lifecycle ----------------------------------------------------------------------------

    def _has_finished_before(self) -> bool:
        """Return whether an earlier process of this replica died only after finishing its work."""
        if not self.ctx.restart_count:
            return False
        queue = self.ctx.input_qd
        if not queue.redelivers:
            raise MisuseError(
                f"this replica's process has died, and a {type(queue).__name__} cannot redeliver "
                "the unfinished items: the queue class needs lease() and redelivers = True"
            )
        return queue.is_closed()

    def _open(self) -> None:
        """Construct or copy this replica's operator, give it its `ctx`, and call its `open`."""
        node = self._node
        self.operator = node.operator
        has_methods = node.kind == "service" or node.methods[0]
        if node.kind == "collection" or inspect.isroutine(node.operator) or not has_methods:
            return
        if inspect.isclass(node.operator):
            self.operator = node.operator(*node.args, **node.kwargs)
        elif node.parallelism > 1:
            self.operator = deepcopy(node.operator)

        # Do not overwrite an unrelated `ctx`. A callable object need not have been written for
        # pipelines, and may use that attribute for something else.
        existing_ctx = None
        if node.is_callable_object:
            existing_ctx = getattr(self.operator, "ctx", None)
        if existing_ctx is None or isinstance(existing_ctx, BaseRuntimeContext):
            with suppress(AttributeError):  # The object has slots, or is frozen.
                self.operator.ctx = self.ctx
        self._call_hook("open")
        self._is_open = True

    def _process(self) -> None:
        """Do the replica's work, until its input has ended."""
        raise NotImplementedError

    def _close(self) -> None:
        """Call the operator's `close`, unless it was never opened or is closed already."""
        if self._is_open:
            self._is_open = False
            self._call_hook("close")

    def _finish(self) -> None:
        """Report that the task has finished, and acknowledge the queue items it still holds."""
        self.ctx.input_qd.close()
        self._report("finished")
        for acknowledge in self._late_acks:
            with suppress(RuntimeFault):
                acknowledge()

    def _release(self) -> None:
        """End the threads that the task has used."""
        self.ctx.proxy.close()

    def _call_hook(self, name: str) -> Any:
        """Call the operator's `open`, `flush` or `close`, if it has that method."""
        method = getattr(self.operator, name, None)
        if not callable(method):
            return None
        if self._node.is_callable_object and not callables.has_hook(self.operator, name):
            return None
        return method()

    def _start_helper_thread(self, work: Callable[[], object]) -> None:
        """Run `work` on a thread beside the task. An error there fails the task."""

        def run() -> None:
            try:
                with suppress(Aborted):
                    work()
            except Exception as error:  # noqa: BLE001 - it is raised by `submit`
                self._fail(error)

        start_daemon(f"beside {self.ctx.name}", gpu.bind_to_current(run))

    # -- reports and errors -------------------------------------------------------------------

    def _report(
        self, status: str = "", letter: DeadLetter | None = None, cause: Any = None
    ) -> None:
        """Send the counts to the dispatcher, and with them a new status or a dead letter."""
        if status:
            self.status = status
        ctx = self.ctx
        task = (ctx.name, ctx.parallel_index)
        counts = {"in": self._items_in, "out": self._items_out, "errors": self._error_count}
        report = TaskReport(task, ctx.restart_count, counts, status, letter, cause)
        ctx.wiring.reports.deliver(report, ctx.aborted)

    def _fail(self, error: BaseException, packet: Packet | None = None) -> None:
        """Report that `error` has failed the task, and stop it."""
        with suppress(Aborted):
            cause: Any = error
            if self.ctx.input_qd.shared:
                cause = pack(tuple(codec.encode_error(error)))
            self._report("failed", self._make_dead_letter(error, packet), cause)
        self.stop()

    def _apply_error_policy(self, error: Exception, packet: Packet | None) -> bool:
        """Count `error` and do what `on_error` says. Return whether the task may go on."""
        self._error_count += 1
        policy = self._node.on_error
        if policy == "fail" or isinstance(error, NoService | NotRun):
            return False
        if self._error_count <= _MAX_LOGGED_ERRORS:
            note = "; more are only counted" if self._error_count == _MAX_LOGGED_ERRORS else ""
            self.ctx.logger.warning("%s (on_error=%s): %r%s", self.ctx.name, policy, error, note)
        if policy == "dead_letter":
            self._report(letter=self._make_dead_letter(error, packet))
        return True

    def _on_callback_error(self, packet_fields: tuple[Any, ...] | None, error: Exception) -> None:
        """Apply the error policy to what the callback of an asynchronous call has raised."""
        packet = rebuild_packet(*packet_fields) if packet_fields else None
        if not self._apply_error_policy(error, packet):
            self._fail(error, packet)

    def _make_dead_letter(self, error: BaseException, packet: Packet | None) -> DeadLetter:
        trace = "".join(traceback.format_exception(error))
        summary = "".join(traceback.format_exception_only(error)).strip()
        summary = summary.removeprefix(f"{type(error).__module__}.")
        return DeadLetter(self.ctx.name, self.ctx.parallel_index, packet, summary, trace)


def rebuild_packet(payload: Any, *other_fields: Any) -> Packet:
    """Return the `Packet` for a dead letter, from its packed payload and its other fields."""
    with suppress(Exception):  # If unpacking fails, the dead letter keeps the raw bytes.
        payload = unpack(payload)
    return Packet(payload, *other_fields)
