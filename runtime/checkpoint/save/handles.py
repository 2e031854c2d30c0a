"""Define the handle that `save` returns, by which a program waits for the stages of that save."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple

from runtime.base import waits
from runtime.base.concurrency.aio import signal_first_done
from runtime.base.concurrency.futures import SafeFuture, wait_for_any
from runtime.base.user_program import background_saves
from runtime.base.wait_records import OpenWait
from runtime.control.commits.messages import describe_save_wait
from runtime.errors import MisuseError, Timeout


class Stage:
    """A milestone of a save, such as being durable. To wait for it, `await` it or call `result`.

    An error that is raised here is not raised again by the manager's `wait`.
    """

    def __init__(
        self, step: int, path: str, reached: SafeFuture[None], save: SafeFuture[None]
    ) -> None:
        self._step = step
        self._path = path
        self._reached = reached
        self._save = save

    def done(self) -> bool:
        """Return whether the save has reached this point, or has ended before it."""
        return self._reached.done() or self._save.done()

    def result(self, timeout: float | None = None) -> None:
        """Wait until the save reaches this point. Raise its error if it fails before."""
        with waits.Wait(self._list_awaited):
            wait_for_any([self._reached, self._save], timeout)
        if not self.done():
            raise Timeout(
                f"after {timeout:g} s the checkpoint is still being written",
                waited_s=timeout or 0.0,
            )
        if not self._reached.done():
            background_saves.forget(self._save)
            self._save.result()

    def __await__(self) -> Generator[Any, None, None]:
        with waits.Wait(self._list_awaited, is_task=True):
            yield from signal_first_done(self._reached, self._save).wait().__await__()
        self.result()

    def _list_awaited(self) -> list[OpenWait]:
        return [] if self.done() else [describe_save_wait(self._step, self._path)]


class _HeldStage(Stage):
    """A milestone that a held step does not reach while its trainer runs."""

    def __init__(self, step: int, path: str) -> None:
        super().__init__(step, path, SafeFuture(), SafeFuture())

    def done(self) -> bool:
        raise MisuseError(
            f"step {self._step} is only in memory, and is not written while the ranks run: "
            "save it with durable=True to wait for it"
        )

    def result(self, timeout: float | None = None) -> None:
        self.done()

    def __await__(self) -> Generator[Any, None, None]:
        self.done()
        yield


class SaveHandle(NamedTuple):
    """The progress of one `save`.

    The stages of a save are `staged` (the state is copied), `durable` (this rank's part is written)
    and `committed` (the whole checkpoint is written). Await a stage of the `SaveHandle`, or call
    its `result(timeout)` or `done()`. For an in-memory checkpoint, `durable` and `committed` raise
    `MisuseError`.
    """

    step: int
    staged: Stage
    durable: Stage
    committed: Stage


def make_handle(
    step: int,
    path: str,
    staged: SafeFuture[None],
    durable: SafeFuture[None],
    ended: SafeFuture[None],
) -> SaveHandle:
    # Give `committed` a future that is never set, so that this stage completes only when the save
    # has `ended`.
    committed = Stage(step, path, SafeFuture(), ended)
    return SaveHandle(
        step, Stage(step, path, staged, ended), Stage(step, path, durable, ended), committed
    )


def make_held_handle(step: int, path: str) -> SaveHandle:
    """Return the handle of a save that was not to be durable."""
    staged = SafeFuture[None]()
    staged.set_result(None)
    never_reached = _HeldStage(step, path)
    return SaveHandle(step, Stage(step, path, staged, staged), never_reached, never_reached)
