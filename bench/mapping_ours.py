"""Run our side of `bench.mapping`, with the defaults of `map_to_files`."""

from __future__ import annotations

from typing import Any

import runtime
from bench import mapping_work as work


class Engine:
    def __init__(self) -> None:
        self._model = work.Model()

    @runtime.rpc
    async def generate(self, number: int) -> dict[str, Any]:
        return await self._model.answer(number)

    @runtime.rpc
    def generate_sync(self, number: int) -> dict[str, Any]:
        return work.make_row(number)


def write() -> None:
    inputs = range(work.count_inputs())
    method = "generate_sync" if work.is_sync() else "generate"
    runtime.data.map_to_files(inputs, runtime.RoleGroup("engine"), method, "out")
