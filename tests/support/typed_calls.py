"""What the type checker makes of calls. mypy reads this file, and nothing runs it.

Each `type: ignore` stands for an error that must be found, since mypy reports an unused one.
"""

from typing import Any, assert_type

import runtime
from runtime import DataQueue, RoleGroup


class Engine:
    @runtime.rpc
    def generate(self, prompt: str, temperature: float = 1.0) -> list[int]:
        return []

    @runtime.rpc(concurrency=4)
    async def count(self) -> int:
        return 0


@runtime.rpc()
def score(text: str) -> float:
    return 0.0


@runtime.rpc()
async def look_up(key: int) -> str:
    return ""


@runtime.remote("reward")
def grade(text: str) -> float:
    raise NotImplementedError


async def know_results(group: RoleGroup) -> None:
    assert_type(group.call(Engine.generate, "a").result(), list[list[int]])
    assert_type(group.call_any(Engine.generate, "a", temperature=0).result(), list[int])
    assert_type(group.call_rank0(score, text="a").result(), float)
    assert_type(await group.call(Engine.count), list[int])
    assert_type(await group.options(affinity="a").call_any(Engine.count), int)
    assert_type(await group[0].call(look_up, 1), str)


def leave_unchecked(group: RoleGroup) -> None:
    assert_type(group.call("generate", 1, anything=2).result(), list[Any])
    assert_type(group.call_any(grade, "a").result(), Any)
    assert_type(group.call(Engine.generate, ["a", "b"], _scatter=True).result(), list[Any])


def find_wrong_arguments(group: RoleGroup) -> None:
    group.call(Engine.generate, 3)  # type: ignore[call-overload]
    group.call(Engine.generate, "a", wrong=1)  # type: ignore[arg-type]
    group.call_any(Engine.generate)  # type: ignore[call-overload]
    group.call_rank0(Engine.count, 1)  # type: ignore[call-overload]
    group[0].call(score)  # type: ignore[call-overload]


async def know_items(queue: DataQueue[int]) -> None:
    assert_type(queue.get(4), list[int])
    assert_type(await queue.get_async(4), list[int])
