"""Provide `@ray.remote` and `@ray.method`."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from runtime.as_ray.actor_class import make_actor_class
from runtime.as_ray.options import ACTOR_OPTIONS, TASK_OPTIONS, check_options
from runtime.as_ray.remote_function import RemoteFunction
from runtime.as_ray.signatures import OPTIONS_ATTRIBUTE


def remote(function_or_class: Any = None, /, **options: Any) -> Any:
    """Make an actor class of a class, or a task of a function.

    Write `@ray.remote`, or with options `@ray.remote(num_gpus=1)`.
    """
    if function_or_class is None:
        return partial(remote, **options)
    if inspect.isclass(function_or_class):
        checked = check_options(options, ACTOR_OPTIONS, "an actor")
        return make_actor_class(function_or_class, checked)
    if callable(function_or_class):
        return RemoteFunction(function_or_class, check_options(options, TASK_OPTIONS, "a task"))
    raise TypeError(f"@ray.remote takes a function or a class, not {function_or_class!r:.60}")


def method(function: Any = None, /, **options: Any) -> Any:
    """Give a method of an actor the options for all its calls: `@ray.method(num_returns=2)`.

    They are checked at each call, since a program may never call a method whose options we refuse.
    """
    if function is None:
        return partial(method, **options)
    plain_function = getattr(function, "__func__", function)  # It may be a static method.
    setattr(plain_function, OPTIONS_ATTRIBUTE, options)
    return function
