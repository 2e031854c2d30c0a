"""Define the runtime's roles for `bench.hosts`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import runtime
from bench import hosts_work as work


class Worker(work.Worker):
    @runtime.rpc
    def echo(self, number: int) -> int:
        return super().echo(number)

    @runtime.rpc
    def take(self, value: Any) -> int:
        return super().take(value)

    @runtime.rpc
    def give(self, size: int) -> Any:
        return super().give(size)

    @runtime.rpc
    def produce(self, size: int, count: int) -> None:
        super().produce(size, count)

    def open_queue(self) -> Callable[[Any], object]:
        return runtime.DataQueue("items").put


class Caller(work.Caller):
    def run(self) -> None:
        self._queue = runtime.DataQueue("items", is_master=True, size=work.QUEUE_SIZE)
        self._group = runtime.RoleGroup("worker")
        self._workers = list(self._group)
        work.serve_cases(self)

    def call(self, rank: int, method: str, *args: Any) -> Any:
        return self._workers[rank].call(method, *args)

    def call_all(self, method: str, value: Any) -> list[Any]:
        return list(self._group.call(method, value).result())

    def put(self, value: Any) -> Any:
        return runtime.put(value)

    def get_item(self) -> Any:
        return self._queue.get(1)[0]
