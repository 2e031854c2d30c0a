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
import weakref
from abc import abstractmethod
from collections.abc import Callable, Coroutine, Generator, Sequence
from functools import partial
from typing import Any, NoReturn, TypeVar

from runtime.base import gpu
from runtime.base.futures import SafeFuture, cancel_all
from runtime.calls.handler_context import current_handler
from runtime.calls.mailbox import Mailbox
from runtime.calls.outgoing import OutgoingCall
from runtime.errors import Closed, MisuseError, RuntimeFault, Timeout

logger = logging.getLogger(__name__)

T = TypeVar("T")
U = TypeVar("U")

SAY_AFTER_S = 10.0
"""A wait says once what it waits for after this long."""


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

    def report(self) -> None:
        """Log the error, unless somebody has asked for it or it has been logged."""
        error = self.error
        self.error = None
        if error is not None:
            logger.warning("nobody asked for the error of %s: %r", self._describe(), error)

    __del__ = report


class Future(SafeFuture[T], Pending[T]):
    """What a call gives: a `concurrent.futures.Future` that can be awaited, too."""

    def __init__(
        self,
        mailbox: Mailbox,
        calls: Sequence[OutgoingCall],
        describe: Callable[[], str],
        abandon: Callable[[Sequence[OutgoingCall]], None],
    ) -> None:
        """`calls` are those whose result it is, said in words by `describe` and given up by `abandon`."""
        super().__init__()
        self._mailbox, self._calls = mailbox, calls
        self._describe, self._abandon = describe, abandon
        self._unseen: _Unseen | None = None

    # -- asking -------------------------------------------------------------------------------

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result and return it, or raise what the call failed with.

        `timeout` in seconds bounds the wait, not the call: after `Timeout` the call goes on and may
        be asked again. In async code, `await` the future: this wait would stop that code's loop,
        and on the peer loop it raises `MisuseError`. Raises `concurrent.futures.CancelledError`
        when it was cancelled.
        """
        try:
            return super().result(timeout)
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
        return super().exception()

    def cancel(self) -> bool:
        """Give the call up: a queued one never starts, an `async` handler is cancelled over there.
        False when it is done already."""
        return cancel_all([self])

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
        if error is None or isinstance(error, Closed) or self.done():
            return super().settle(value, error)
        # It comes first, since a reader may ask as soon as the future is done.
        unseen = self._unseen = _Unseen(self._describe, error)
        is_settled = super().settle(value, error)
        if not is_settled:
            unseen.error = None
        return is_settled

    def _abort(self, error: BaseException) -> None:
        """Fail it with `error`, and give up its calls."""
        if self.settle(error=error):
            self._withdraw()

    def _report_unseen_error_after(self, seconds: float) -> None:
        """Log an error that nobody has asked for so long after it came, not only at its end."""

        def start_clock(done: Future[T]) -> None:
            if done._unseen is None:
                return
            report = weakref.WeakMethod(done._unseen.report)
            loop = done._mailbox.loop
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(loop.call_later, seconds, _call_if_alive, report)

        self.add_done_callback(start_clock)

    def _hand_to_loop(self, work: Callable[[], None]) -> bool:
        if self._mailbox.is_loop_thread():
            return False
        try:
            self._mailbox.post(work)
        except Closed:
            return False
        return True

    def _withdraw(self) -> None:
        with contextlib.suppress(Closed):  # and its calls have ended with the loop
            # Behind what another thread may have posted: a call that is still to be made.
            self._mailbox.post(self._abandon, self._calls)

    def _may_be_signal(self, error: BaseException) -> bool:
        return super()._may_be_signal(error) and not self._mailbox.is_loop_thread()

    def _call_back(self, callback: Callable[[Any], object]) -> None:
        if self._mailbox.is_loop_thread():
            super()._call_back(partial(_call_on_own_gpu, callback))
        else:
            super()._call_back(callback)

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
                except BaseException as raised:  # user code: what it raises is the result
                    if done._may_be_signal(raised):
                        raise
                    # Ours say it all in words; their traceback would lead to this frame, and so to themselves.
                    error = (
                        raised.with_traceback(None) if isinstance(raised, RuntimeFault) else raised
                    )
            changed.settle(value, error)

        def abandon(_: Sequence[OutgoingCall]) -> None:
            self.cancel()

        changed: Future[U] = Future(self._mailbox, self._calls, self._describe, abandon)
        self.add_done_callback(settle)
        return changed

    # -- waiting ------------------------------------------------------------------------------

    def _wait(self, timeout: float | None) -> None:
        if self._mailbox.is_loop_thread():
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
            if loop is self._mailbox.loop and self._mailbox.is_loop_thread():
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


def _call_if_alive(reference: weakref.WeakMethod[Callable[[], None]]) -> None:
    method = reference()
    if method is not None:
        method()


def _call_on_own_gpu(callback: Callable[[Future[T]], object], done: Future[T]) -> None:
    gpu.apply_to_thread()
    callback(done)
