"""Word the errors for the parts of Ray that are not supported, all in one way."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn


class UnsupportedError(ValueError, NotImplementedError):
    """A program has asked for a part of Ray that peer-runtime's `ray` does not have."""


def refuse(what: str, instead: str) -> NoReturn:
    """Raise the error which says that `what` is not supported, and what to do `instead`."""
    raise UnsupportedError(describe_refusal(what, instead))


def describe_refusal(what: str, instead: str) -> str:
    """Return the sentence which says that `what` is not supported, and what to do `instead`."""
    return (
        f"{what} is not supported by peer-runtime's `ray`, which stands in for Ray here: {instead}"
    )


def make_refusing_function(what: str, instead: str) -> Callable[..., NoReturn]:
    """Return a function that a program can import, and that refuses each call."""

    def refuse_call(*args: Any, **kwargs: Any) -> NoReturn:
        refuse(what, instead)

    return refuse_call


def make_missing_attribute_hook(module: str) -> Callable[[str], NoReturn]:
    """Return a `__getattr__` for a module of `ray`, which says why a name of Ray's is missing."""

    def raise_missing_attribute(name: str) -> NoReturn:
        raise AttributeError(
            f"module {module!r} has no attribute {name!r}. This is peer-runtime's `ray`, which has "
            'only a part of Ray core: the page "Coming from Ray" of its manual lists that part'
        )

    return raise_missing_attribute
