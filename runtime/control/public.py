"""What users call: `barrier`, `lock`, `kv`, `members`, `master`, each plain and as `…_async`.

They find the control client of this process in `peer.context`. The plain ones are for training loops and
may be called on any thread but the runtime's own loop; the async ones work on any loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from runtime.base import futures
from runtime.calls.context import get_current
from runtime.control.client import ControlClient, Member
from runtime.control.state_machine import Message
from runtime.errors import Closed, MisuseError, RuntimeFault
from runtime.wire.codec import decode, encode

T = TypeVar("T")

_CLOSED = "the runtime of this process was closed meanwhile"
_VALUE_LIMIT = 1 << 20
"""Bytes of one value in `kv`."""


class KeyEntry(NamedTuple):
    """A key's value, its version (0: there is no such key), and the seconds until it expires (None:
    never)."""

    value: Any
    version: int
    lease: float | None = None


def _client() -> ControlClient:
    client: ControlClient | None = get_current().control
    if client is None:
        raise MisuseError("this process has no control plane: it was not started as part of a job")
    return client


def run_with_client(work: Callable[[ControlClient], Coroutine[Any, Any, T]], twin: str) -> T:
    """Run `work` on the node's loop while this thread waits."""
    loop = get_current().loop
    if asyncio._get_running_loop() is loop:
        raise MisuseError(f"this would block the runtime's own loop: use `await {twin}(...)` here")
    try:
        return futures.run(work(_client()), loop)
    except concurrent.futures.CancelledError:
        raise Closed(_CLOSED) from None


async def run_with_client_async(work: Callable[[ControlClient], Coroutine[Any, Any, T]]) -> T:
    """Run `work` on the node's loop, from whichever loop this is."""
    loop = get_current().loop
    if asyncio.get_running_loop() is loop:
        return await work(_client())
    try:
        return await asyncio.wrap_future(futures.submit(work(_client()), loop))
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        raise Closed(_CLOSED) from None


def _arrive(name: str, role: str | None, timeout: float | None) -> Callable[..., Any]:
    message = {"op": "arrive", "name": name} | ({} if role is None else {"role": role})
    return lambda client: client.ask("barrier", message, timeout)


def barrier(name: str, role: str | None = None, timeout: float | None = None) -> None:
    """Wait until every actor of a role has called this with the same name.

    `role`: None is the caller's own role, "*" every actor of the job; a role that the caller is no
    member of is a `MisuseError`. Members count by identity: arriving twice is once. A name can be used
    again at once. Raises `Timeout` after `timeout` seconds (None: no limit; the arrival is withdrawn),
    `BarrierBroken` naming the members that are gone for good; one that is restarted is waited for.
    """
    run_with_client(_arrive(name, role, timeout), "barrier_async")


async def barrier_async(name: str, role: str | None = None, timeout: float | None = None) -> None:
    """As `barrier`. Cancelling withdraws the arrival."""
    await run_with_client_async(_arrive(name, role, timeout))


@contextmanager
def lock(name: str, timeout: float | None = None) -> Iterator[int]:
    """`with lock(name) as number:` is entered by one caller of the job at a time, in the order of their coming.

    It is not reentrant. A holder that dies or is cut off loses it; `number` rises with each holder, so storage can refuse an
    earlier one. A process that exits gives it up while its daemon threads may still run, so join a thread that takes a lock.
    Raises `Timeout` after `timeout` seconds, naming the holder."""
    claim = {"name": name, "claim": os.urandom(8).hex()}
    try:
        yield run_with_client(
            lambda client: client.ask("locks", {"op": "acquire", **claim}, timeout), "lock_async"
        )
        _release(claim)
    except BaseException:  # No `finally`: a signal may fall into the release above, too.
        _release(claim)
        raise


@asynccontextmanager
async def lock_async(name: str, timeout: float | None = None) -> AsyncIterator[int]:
    """As `lock`, for `async with`."""
    claim = {"name": name, "claim": os.urandom(8).hex()}
    try:
        yield await run_with_client_async(
            lambda client: client.ask("locks", {"op": "acquire", **claim}, timeout)
        )
    finally:
        _release(claim)


def _release(claim: Message) -> None:
    """Give up the lock or the wait for it. Nobody waits for the answer, and again it is nothing."""
    with suppress(RuntimeFault):
        futures.submit(_client().ask("locks", {"op": "release", **claim}), get_current().loop)


def members(timeout: float | None = None) -> list[Member]:
    """Every actor of the job, in plan order, running or not."""
    return run_with_client(lambda client: client.list_members(timeout), "members_async")


async def members_async(timeout: float | None = None) -> list[Member]:
    """As `members`."""
    return await run_with_client_async(lambda client: client.list_members(timeout))


def master() -> Member:
    """The agent that holds the control plane at the moment, as a `Member`. The key in its address is a public one."""
    return _client().master()


async def master_async() -> Member:
    """As `master`."""
    return _client().master()


class KeyValue:
    """Small facts that the whole job sees, by key: `kv`.

    Values are anything that can be sent, up to 1 MiB each. Every change of a key gives it a version
    that no key has had before. All methods raise `Timeout` after `timeout` seconds (None: no limit).
    """

    def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> Any:
        """The value of a key, `default` where there is none."""
        entry = _read(run_with_client(_look_up(key, timeout), "kv.get_async"))
        return entry.value if entry.version else default

    async def get_async(
        self, key: str, default: Any = None, *, timeout: float | None = None
    ) -> Any:
        """As `get`."""
        entry = await self.get_entry_async(key, timeout=timeout)
        return entry.value if entry.version else default

    def get_entry(self, key: str, *, timeout: float | None = None) -> KeyEntry:
        """Value, version and lease of a key; value None and version 0 where there is none."""
        return _read(run_with_client(_look_up(key, timeout), "kv.get_entry_async"))

    async def get_entry_async(self, key: str, *, timeout: float | None = None) -> KeyEntry:
        """As `get_entry`."""
        return _read(await run_with_client_async(_look_up(key, timeout)))

    def put(
        self,
        key: str,
        value: Any,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set a key and return its new version.

        `if_version`: only if the key has this version (0: only if there is no such key), else
        `VersionConflict`. `ttl_s`: the key vanishes that many seconds after its last `put`.
        """
        message = _put_message(key, value, if_version, ttl_s)
        return run_with_client(lambda client: _put(client, message, timeout), "kv.put_async")

    def put_async(
        self,
        key: str,
        value: Any,
        *,
        if_version: int | None = None,
        ttl_s: float | None = None,
        timeout: float | None = None,
    ) -> Coroutine[Any, Any, int]:
        """As `put`. The value is taken now."""
        message = _put_message(key, value, if_version, ttl_s)
        return run_with_client_async(lambda client: _put(client, message, timeout))

    def delete(
        self, key: str, *, if_version: int | None = None, timeout: float | None = None
    ) -> bool:
        """Take a key away; whether there was one. `if_version` as in `put`."""
        return run_with_client(lambda c: _delete(c, key, if_version, timeout), "kv.delete_async")

    async def delete_async(
        self, key: str, *, if_version: int | None = None, timeout: float | None = None
    ) -> bool:
        """As `delete`."""
        return await run_with_client_async(lambda client: _delete(client, key, if_version, timeout))

    def watch(self, key: str, *, timeout: float | None = None) -> Iterator[KeyEntry]:
        """The key's entry now (if there is one), then each time it has changed; version 0: deleted.

        A slow reader sees the newest state, not each one in between. `timeout` bounds each wait.
        """
        seen = 0
        while True:
            wait = _watch_from(key, seen, timeout)
            entry = _read(run_with_client(wait, "kv.watch_async"))
            seen = entry.version
            yield entry

    async def watch_async(
        self, key: str, *, timeout: float | None = None
    ) -> AsyncIterator[KeyEntry]:
        """As `watch`."""
        seen = 0
        while True:
            entry = _read(await run_with_client_async(_watch_from(key, seen, timeout)))
            seen = entry.version
            yield entry


kv = KeyValue()
"""The job's keys and values."""


def _look_up(key: str, timeout: float | None) -> Callable[..., Any]:
    return lambda client: client.ask("kv", {"op": "get", "key": key}, timeout)


async def _put(client: ControlClient, message: Message, timeout: float | None) -> int:
    return int((await client.ask("kv", message, timeout))["version"])


async def _delete(
    client: ControlClient, key: str, if_version: int | None, timeout: float | None
) -> bool:
    message = {"op": "delete", "key": key, "if_version": if_version}
    return bool((await client.ask("kv", message, timeout))["deleted"])


def _watch_from(key: str, seen: int, timeout: float | None) -> Callable[..., Any]:
    message = {"op": "watch", "key": key, "since": seen}
    return lambda client: client.ask("kv", message, timeout)


def _put_message(
    key: str, value: Any, if_version: int | None, ttl_s: float | None
) -> dict[str, Any]:
    encoded = encode(value)
    parts = [bytes(encoded.body), *(bytes(part) for part in encoded.buffers)]
    size = sum(map(len, parts))
    if size > _VALUE_LIMIT:
        raise MisuseError(
            f"the value of key {key!r} has {size} bytes; {_VALUE_LIMIT} are allowed: kv is for small "
            "facts, larger things go by RPC or into a checkpoint"
        )
    return {"op": "put", "key": key, "value": parts, "if_version": if_version, "ttl_s": ttl_s}


def _read(facts: dict[str, Any]) -> KeyEntry:
    """Decode an entry. Not on the runtime's loop, since that may import a large library."""
    if facts["version"] == 0:
        return KeyEntry(None, 0)
    body, *buffers = facts["value"]
    return KeyEntry(decode(body, buffers), facts["version"], facts["lease"])
