"""The result of a call that is under way: for plain code, callbacks, and `await` on any loop.

Giving up the wait (`result(timeout)`) is not giving up the call (`cancel`, or cancelling a task that awaits it).
How calls are made and what settles them stands in `calls` and `gather`.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Coroutine, Generator, Sequence
from concurrent.futures._base import CANCELLED, FINISHED, PENDING, RUNNING
from functools import partial
from typing import Any, NoReturn, TypeVar, cast

from runtime import gpu
from runtime.errors import Closed, MisuseError, RuntimeFault, Timeout
from runtime.peer.mailbox import Mailbox
from runtime.peer.outgoing import Outgoing
from runtime.peer.running import current_handler

logger = logging.getLogger(__name__)

T = TypeVar("T")
U = TypeVar("U")

SAY_AFTER_S = 10.0
"""A wait says once what it waits for after this long."""
_SETTLING_S = 1.0


class Pending(Coroutine[Any, Any, T]):
    """What is under way already, and can be awaited by anybody, as often as they like. `asyncio.run`,
    `create_task` and others that insist on a coroutine take it for one.

    Each step of this coroutine is the first one of a new `await`, so that many tasks may share it.
    """

    __slots__ = ()

    @abstractmethod
    def cancel(self) -> object:
        """Give it up."""

    def send(self, value: None, /) -> Any:
        """For event loops: the next thing to wait for, or `StopIteration` with the result."""
        waiting = self.__await__()
        del self  # or the error, by its traceback, would hold on to itself
        return waiting.send(value)

    def throw(self, error: Any, value: Any = None, traceback: Any = None, /) -> NoReturn:
        """For event loops: a cancelled task cancels this."""
        try:
            raise error if value is None else value
        except asyncio.CancelledError:
            self.cancel()
            raise

    def close(self) -> None:
        """For event loops: nobody awaits it any more. It goes on."""


class _Unseen:
    """Logs the error of a future that goes away unasked. Futures that succeed have no destructor, since Python drops
    what a signal handler raises in one: Ctrl-C, or the request to stop."""

    def __init__(self, describe: Callable[[], str], error: BaseException | None) -> None:
        self._describe, self.error = describe, error

    def __del__(self) -> None:
        if self.error is not None:
            logger.warning("nobody asked for the error of %s: %r", self._describe(), self.error)


class Future(concurrent.futures.Future[T], Pending[T]):
    """What a call gives: a `concurrent.futures.Future` that can be awaited, too."""

    # Whoever asks or waits takes no lock that `settle` needs. A signal handler may run at any step of the main
    # thread, and raise or wait for the loop: with the lock held, the loop would stand still for good.

    _done_callbacks: list[Callable[[Future[T]], object]]

    def __init__(
        self,
        mailbox: Mailbox,
        calls: Sequence[Outgoing],
        describe: Callable[[], str],
        abandon: Callable[[Sequence[Outgoing]], None],
    ) -> None:
        """`calls` are those whose result it is, said in words by `describe` and given up by `abandon`."""
        super().__init__()
        self._mailbox, self._calls = mailbox, calls
        self._describe, self._abandon = describe, abandon
        self._fate: dict[None, object] = {}
        """The first entry decides, in one atomic step: `CANCELLED`, or the token of a `settle`."""
        self._told_of_cancel = False
        """So are those in `concurrent.futures.wait`."""
        self._unseen: _Unseen | None = None

    # -- asking -------------------------------------------------------------------------------

    def done(self) -> bool:
        """Has it a result or an error, or was it cancelled?"""
        # No lock: the state is set last.
        return self._state not in (PENDING, RUNNING)

    def cancelled(self) -> bool:
        """Was it given up?"""
        return self.done() and self._state != FINISHED

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result and return it, or raise what the call failed with.

        `timeout` in seconds bounds the wait, not the call: after `Timeout` the call goes on and may
        be asked again. Raises `MisuseError` on the peer loop's thread, where waiting would block
        every call of this process: `await` the future there. Raises
        `concurrent.futures.CancelledError` when it was cancelled.
        """
        if not self.done():
            self._wait(timeout)
        if self._state == FINISHED and self._exception is None:
            return self._result  # type: ignore[return-value]
        try:
            raise cast("BaseException", self.exception())
        except Closed:
            end_left_over()
            raise
        finally:
            del self  # or the error, by its traceback, would hold on to itself

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait, and return the error instead of raising it; None when the call succeeded."""
        if not self.done():
            self._wait(timeout)
        if self._unseen is not None:
            self._unseen.error = None
        if self.cancelled():
            raise concurrent.futures.CancelledError(f"cancelled: {self._describe()}")
        return self._exception

    def cancel(self) -> bool:
        """Give the call up: a queued one never starts, an `async` handler is cancelled over there.
        False when it is done already."""
        if self.done():
            return False
        if self._fate.setdefault(None, CANCELLED) is not CANCELLED:
            self._done_within(_SETTLING_S)  # so that False means done
            return False
        super().cancel()
        with self._condition:  # two threads may cancel it
            if not self._told_of_cancel:
                self._told_of_cancel = self.set_running_or_notify_cancel() is False
        with contextlib.suppress(Closed):  # and its calls have ended with the loop
            # Behind what another thread may have posted: a call that is still to be made.
            self._mailbox.post(self._abandon, self._calls)
        return True

    def add_done_callback(self, callback: Callable[[Future[T]], object]) -> None:
        """Call `callback(self)` once it is done: at once if it is, else on the thread that settles
        it (mostly the peer loop's: be quick). What it raises is logged."""
        entry = partial(_call_back, callback)
        if not self.done():
            self._done_callbacks.append(entry)
            if not self.done() or not self._take_back(entry):
                return
        entry(self)

    def __await__(self) -> Generator[Any, None, T]:
        if not self.done():
            try:
                yield from self._wake_up()
            except asyncio.CancelledError:
                self.cancel()
                raise
        try:
            if self.cancelled():
                raise asyncio.CancelledError
            return self.result()
        finally:
            del self  # as in `result`

    def __repr__(self) -> str:
        state = "cancelled" if self.cancelled() else "done" if self.done() else "pending"
        return f"<Future {state}: {self._describe()}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a future stays in its process; pass its result()")

    # -- settling -----------------------------------------------------------------------------

    def settle(self, value: Any = None, error: BaseException | None = None) -> bool:
        """Set the result or the error. False when it was settled (cancelled, mostly) before."""
        if self._fate.setdefault(None, token := object()) is not token:
            return False
        if error is None:
            self.set_result(value)
        else:
            if not isinstance(error, Closed):
                self._unseen = _Unseen(self._describe, error)
            self.set_exception(error)
        return True

    def _invoke_callbacks(self) -> None:
        """Called by the base class once it is done. Each is called by the thread that takes it from the list."""
        while self._done_callbacks:
            try:
                entry = self._done_callbacks.pop(0)
            except IndexError:  # it was taken back just now
                return
            entry(self)

    def _take_back(self, entry: Callable[[Future[T]], object]) -> bool:
        try:
            self._done_callbacks.remove(entry)
        except ValueError:
            return False
        return True

    def then(self, change: Callable[[T], U]) -> Future[U]:
        """A future of `change(result)`, or of what that raises; errors pass, and cancelling it cancels
        this one. `change` is called as callbacks are."""

        def settle(done: Future[T]) -> None:
            if done.cancelled():
                changed.cancel()
                return
            error, value = done.exception(), None
            if error is None:
                try:
                    value = change(done.result())
                except BaseException as raised:  # noqa: BLE001 - user code: what it raises is the result
                    # Ours say it all in words; their traceback would lead to this frame, and so to themselves.
                    error = (
                        raised.with_traceback(None) if isinstance(raised, RuntimeFault) else raised
                    )
            changed.settle(value, error)

        def abandon(_: Sequence[Outgoing]) -> None:
            self.cancel()

        changed: Future[U] = Future(self._mailbox, self._calls, self._describe, abandon)
        self.add_done_callback(settle)
        return changed

    # -- waiting ------------------------------------------------------------------------------

    def _wait(self, timeout: float | None) -> None:
        if self._mailbox.on_loop_thread():
            raise MisuseError(
                f"{self._describe()}: a blocking wait on the peer loop's own thread would never end; "
                "use `await` there (an `async def` method of a proxy, or `await group.call(...)`)"
            )
        waiter, begun = current_handler.get(), time.monotonic()
        if waiter is not None:
            waiter.wait_begins(self._calls)
        try:
            patience = SAY_AFTER_S if timeout is None else max(0.0, min(SAY_AFTER_S, timeout))
            done = self._done_within(patience)
            if not done and (timeout is None or timeout > SAY_AFTER_S):
                self._say_waiting()
                done = self._done_within(None if timeout is None else timeout - patience)
        finally:
            if waiter is not None:
                waiter.wait_ends(self._calls)
        if not done:
            waited = time.monotonic() - begun
            raise Timeout(f"no result within {timeout:g} s: {self._describe()}", waited)

    def _done_within(self, seconds: float | None) -> bool:
        asleep = threading.Lock()
        asleep.acquire()

        def wake(_: object) -> None:
            asleep.release()

        self._done_callbacks.insert(0, wake)  # before callbacks, which may be slow
        try:
            if not self.done():
                asleep.acquire(
                    timeout=-1 if seconds is None else min(seconds, threading.TIMEOUT_MAX)
                )
        finally:
            if self._done_callbacks:
                self._take_back(wake)
        return self.done()

    def _wake_up(self) -> asyncio.Future[None]:
        """What is done, on the running loop, when this is."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        waiter = current_handler.get()

        def wake() -> None:
            long.cancel()
            if waiter is not None:
                waiter.wait_ends(self._calls)
            if not woken.done():
                woken.set_result(None)

        def wake_from_afar(_: Any) -> None:
            if loop is self._mailbox.loop and self._mailbox.on_loop_thread():
                wake()
                return
            try:
                loop.call_soon_threadsafe(wake)
            except RuntimeError:
                logger.debug("the loop that awaited %s is closed", self._describe())

        long = loop.call_later(SAY_AFTER_S, self._say_waiting)
        if waiter is not None:
            waiter.wait_begins(self._calls)
        self.add_done_callback(wake_from_afar)
        return woken

    def _say_waiting(self) -> None:
        logger.warning("waiting for %g s for %s", SAY_AFTER_S, self._describe())


def end_left_over() -> None:
    """End this thread without a word if it is one that the program has left behind: there is nobody to be told."""
    if threading.current_thread().daemon and not threading.main_thread().is_alive():
        raise SystemExit from None


def _call_back(callback: Callable[[Future[T]], object], done: Future[T]) -> None:
    try:
        if done._mailbox.on_loop_thread():
            gpu.apply_to_thread()
        callback(done)
    except BaseException:  # user code: not even its `sys.exit()` ends anything else
        logger.exception("a callback of %r raised", done)
