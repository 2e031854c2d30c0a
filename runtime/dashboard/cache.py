"""Keep the answers of a job for a while, so that any number of readers cost it the same."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from runtime.errors import RuntimeFault

logger = logging.getLogger(__name__)


_PAUSE_PER_SECOND_OF_ASKING = 4.0
"""An answer that was slow to come is kept longer, so a large or busy job is asked less often."""
_MAX_ADDED_PAUSE_S = 10.0


@dataclass(frozen=True)
class CachedAnswer[T]:
    """The last answer that the job has given to one question."""

    value: T | None
    """The answer, or None if there has been none yet."""
    age_s: float = 0.0
    problem: str = ""
    """Why the last attempt to renew the answer has failed, or "" if it has not."""


class AnswerCache[T]:
    """Asks one question when somebody wants the answer, with `pause_s` or more between askings."""

    def __init__(self, ask: Callable[[], Awaitable[T]], pause_s: float) -> None:
        self._ask = ask
        self.pause_s = pause_s
        self._lock = asyncio.Lock()
        self._value: T | None = None
        self._problem = ""
        self._answered_at = 0.0
        self._expires_at = -math.inf

    async def read(self) -> CachedAnswer[T]:
        """Return the answer, after renewing it if it has expired. A failure keeps the old one."""
        clock = asyncio.get_running_loop().time
        async with self._lock:
            if clock() >= self._expires_at:
                await self._renew()
        if self._value is None:
            return CachedAnswer(None, problem=self._problem)
        return CachedAnswer(self._value, clock() - self._answered_at, self._problem)

    def expire(self) -> None:
        """Make the next `read` ask again."""
        self._expires_at = -math.inf

    async def _renew(self) -> None:
        clock = asyncio.get_running_loop().time
        asked_at = clock()
        try:
            self._value = await self._ask()
        except RuntimeFault as error:
            self._problem = str(error)
        except Exception as error:  # Catch everything, so that the rest of the page keeps working.
            logger.exception("the dashboard has failed to ask the job")
            self._problem = f"{type(error).__name__}: {error}"
        else:
            self._problem = ""
            self._answered_at = clock()
        added_pause_s = _PAUSE_PER_SECOND_OF_ASKING * (clock() - asked_at)
        self._expires_at = clock() + self.pause_s + min(added_pause_s, _MAX_ADDED_PAUSE_S)
