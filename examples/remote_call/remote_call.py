"""These stubs declare what the judges offer. Any worker may import and call them.

The bodies are never run: `@remote` says which role answers, and how its members share the work.
"""

from __future__ import annotations

from runtime import remote


@remote("judge", how="batch")
def score(texts: list[str], wanted: str) -> list[float]:
    """Score each text by its letters that are in `wanted`. The judges share the texts."""
    raise NotImplementedError


@remote("judge", how="any")
def longest(texts: list[str]) -> str:
    """Return the longest of the texts. The least busy judge answers."""
    raise NotImplementedError


@remote("judge", how="rank0")
async def scored() -> int:
    """Return how many texts the first judge has scored. Await it, since it is `async def`."""
    raise NotImplementedError


@remote("judge")
def weigh(letter: str, weight: float) -> str:
    """Set the weight of a letter on every judge. Each judge returns its name."""
    raise NotImplementedError
