"""Accept the metrics that programs record for Ray's dashboard, and drop them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import NoReturn, Self

from runtime.as_ray.refusals import describe_refusal


class Metric:
    """The base of the three kinds of metric. Nothing shows their values."""

    def __init__(
        self, name: str, description: str = "", tag_keys: tuple[str, ...] | None = None
    ) -> None:
        self.name = name
        self._tag_keys = tag_keys or ()  # vLLM reads this private attribute of Ray's class.

    def set_default_tags(self, default_tags: Mapping[str, str]) -> Self:
        """Return this metric."""
        return self


class Gauge(Metric):
    """A value that goes up and down."""

    def set(self, value: float | None, tags: Mapping[str, str] | None = None) -> None:
        """Do nothing."""


class Counter(Metric):
    """A value that only goes up."""

    def inc(self, value: float = 1.0, tags: Mapping[str, str] | None = None) -> None:
        """Do nothing."""


class Histogram(Metric):
    """A distribution of values."""

    def __init__(
        self,
        name: str,
        description: str = "",
        boundaries: Sequence[float] | None = None,
        tag_keys: tuple[str, ...] | None = None,
    ) -> None:
        super().__init__(name, description, tag_keys)

    def observe(self, value: float, tags: Mapping[str, str] | None = None) -> None:
        """Do nothing."""


class RayServeException(Exception):
    """The answer to code that asks for its replica of Ray Serve, and runs in none."""


class ServeProbe:
    """Stands for `ray.serve`, which vLLM and SGLang ask for a replica to tag their metrics with."""

    exceptions = SimpleNamespace(RayServeException=RayServeException)

    def get_replica_context(self) -> NoReturn:
        """Raise `RayServeException`."""
        raise RayServeException("this process is no replica of Ray Serve")

    def __getattr__(self, name: str) -> NoReturn:
        advice = "serve requests from an actor, with a web framework of your choice"
        raise AttributeError(describe_refusal(f"ray.serve.{name}", advice))
