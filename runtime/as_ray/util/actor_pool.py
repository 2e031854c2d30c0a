"""Provide `ray.util.ActorPool`, which gives each piece of work to an actor that is free."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from runtime.as_ray.exceptions import ActorDiedError
from runtime.as_ray.values import get, wait

CallStarter = Callable[[Any, Any], Any]
"""Takes an actor and a value, calls a method with `.remote`, and returns what that has given."""


class PoolCall(NamedTuple):
    """A call whose result has not been taken yet."""

    actor: Any
    result: Any
    """Its reference, or with `num_returns` a list of them."""

    def get_awaited(self) -> Any:
        """Return a reference that is ready when the call has ended."""
        return self.result[0] if isinstance(self.result, list) else self.result


class ActorPool:
    """Some actors, with at most one call each. An actor is free again when its result is taken."""

    def __init__(self, actors: Iterable[Any]) -> None:
        self._free_actors = list(actors)
        self._calls: deque[PoolCall] = deque()
        """The calls that have been made, in the order of their submission."""
        self._backlog: deque[tuple[CallStarter, Any]] = deque()

    def submit(self, fn: CallStarter, value: Any) -> None:
        """Call `fn(actor, value)` as soon as an actor is free."""
        self._backlog.append((fn, value))
        self._start_calls()

    def map(self, fn: CallStarter, values: Iterable[Any]) -> Iterator[Any]:
        """Submit all values, and iterate over the results in their order. Drop earlier results."""
        self._replace_work(fn, values)
        return self._iterate(self.get_next)

    def map_unordered(self, fn: CallStarter, values: Iterable[Any]) -> Iterator[Any]:
        """Do what `map` does, but give each result as soon as it is there."""
        self._replace_work(fn, values)
        return self._iterate(self.get_next_unordered)

    def has_next(self) -> bool:
        """Return whether a result is left to take."""
        return bool(self._calls)

    def get_next(self, timeout: float | None = None, ignore_if_timedout: bool = False) -> Any:
        """Return the result of the oldest call, or raise `TimeoutError` after `timeout` seconds.

        With `ignore_if_timedout`, a timeout also drops that call, and frees its actor.
        """
        return self._take_first_ready(list(self._calls)[:1], timeout, ignore_if_timedout)

    def get_next_unordered(
        self, timeout: float | None = None, ignore_if_timedout: bool = False
    ) -> Any:
        """Return the result of any call that has ended. Timeouts are as in `get_next`."""
        return self._take_first_ready(list(self._calls), timeout, ignore_if_timedout)

    def has_free(self) -> bool:
        """Return whether an actor has no call."""
        return bool(self._free_actors)

    def pop_idle(self) -> Any:
        """Remove a free actor from the pool and return it. Return None if all are busy."""
        return self._free_actors.pop() if self._free_actors else None

    def push(self, actor: Any) -> None:
        """Add an actor to the pool. Raise `ValueError` if it is in it already."""
        if actor in self._free_actors or any(call.actor == actor for call in self._calls):
            raise ValueError(f"{actor!r} already belongs to this pool")
        self._free(actor)

    def _start_calls(self) -> None:
        while self._backlog and self._free_actors:
            start_call, value = self._backlog.popleft()
            result = start_call(self._free_actors[-1], value)
            self._calls.append(PoolCall(self._free_actors.pop(), result))

    def _free(self, actor: Any) -> None:
        self._free_actors.append(actor)
        self._start_calls()

    def _replace_work(self, fn: CallStarter, values: Iterable[Any]) -> None:
        """Let the earlier work run without reading its results, and submit the new work."""
        while self._calls:
            self._free(self._calls.popleft().actor)
        for value in values:
            self.submit(fn, value)

    def _iterate(self, take_result: Callable[[], Any]) -> Iterator[Any]:
        while self._calls:
            yield take_result()

    def _take_first_ready(
        self, candidates: list[PoolCall], timeout: float | None, drops_late_call: bool
    ) -> Any:
        if not candidates:
            raise StopIteration("the pool has no more results")
        call_by_reference = {call.get_awaited(): call for call in candidates}
        ready, _ = wait(list(call_by_reference), timeout=timeout)
        if not ready:
            if drops_late_call:
                self._free(self._calls.popleft().actor)
            raise TimeoutError(f"the pool had no result within {timeout:g} s")

        call = call_by_reference[ready[0]]
        self._calls.remove(call)
        try:
            result = get(call.result)
        except ActorDiedError:
            raise  # Do not free a dead actor, so that it leaves the pool.
        except BaseException:
            self._free(call.actor)
            raise
        self._free(call.actor)
        return result
