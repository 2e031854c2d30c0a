"""Define `ActorClass`, which `@ray.remote` makes of a user's class."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from types import FunctionType, SimpleNamespace
from typing import Any, NoReturn

from runtime.as_ray import placement, session, signatures
from runtime.as_ray.actor_handle import ActorHandle, ActorOutline
from runtime.as_ray.actor_role import start_actor
from runtime.as_ray.creation import ConstructorCall
from runtime.as_ray.options import ACTOR_OPTIONS, override_options
from runtime.as_ray.refusals import refuse
from runtime.as_ray.separate_arguments import separate_arguments
from runtime.calls.method import is_generator_function

_DEFAULT_ASYNC_CONCURRENCY = 1000


class ActorClass[T]:
    """A class whose instances are actors. It also shows the attributes of the user's class."""

    def __init__(self, user_class: type[T], options: Mapping[str, Any]) -> None:
        # Read nothing from `user_class` yet. If it is being unpickled, it may still lack its
        # methods.
        self.__ray_actor_class__ = user_class
        self._default_options = dict(options)
        # Provide this attribute of Ray's, from which programs take the class to construct it
        # without an actor.
        self.__ray_metadata__ = SimpleNamespace(modified_class=user_class)

    def remote(self, /, *args: Any, **kwargs: Any) -> ActorHandle[T]:
        """Start an actor, and return its handle at once. Calls wait until it is constructed."""
        user_class = self.__ray_actor_class__
        options = self._default_options
        if options.get("get_if_exists") and "name" not in options:
            raise ValueError("get_if_exists=True needs the option `name`")
        signatures.outline_constructor(user_class).check(user_class.__name__, args, kwargs)
        outline = outline_actor(
            user_class, options.get("max_concurrency"), options.get("max_task_retries", 0)
        )
        place = placement.choose_actor_place(options)
        args, kwargs = separate_arguments(f"{user_class.__name__}.remote", args, kwargs)
        call = ConstructorCall(user_class, args, kwargs)
        current = session.ensure_started()
        options = {"lifetime": current.settings.actor_lifetime, **options}
        return start_actor(current, call, outline, options, place)

    def options(self, **given: Any) -> ActorClass[T]:
        """Return the same class, with these options in place of the decorator's."""
        options = override_options(self._default_options, given, ACTOR_OPTIONS, "an actor")
        return make_actor_class(self.__ray_actor_class__, options)

    def bind(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse to build a graph of calls."""
        refuse(f"{self.__ray_actor_class__.__name__}.bind()", "start the actor with .remote()")

    def __call__(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        name = self.__ray_actor_class__.__name__
        raise TypeError(f"an actor class cannot be instantiated directly: write {name}.remote()")

    def __mro_entries__(self, bases: object) -> NoReturn:
        name = self.__ray_actor_class__.__name__
        raise TypeError(
            f"the actor class {name} cannot be a base class: inherit from a class without "
            "@ray.remote, and decorate the subclass"
        )

    def __getattr__(self, name: str) -> Any:
        if _is_special_name(name):
            raise AttributeError(name)
        stored = inspect.getattr_static(self.__ray_actor_class__, name, None)
        if type(stored) is FunctionType and not is_generator_function(stored):
            # Return a copy of the method, so that pickle sends it by value. Pickle looks a method
            # up here by its name, and sends only the name if it finds the same object. The actor
            # would then import the module, and use the method and the globals of a second copy of
            # the class. Static methods and generators do go by name, as in Ray.
            return _copy_function(stored)
        return getattr(self.__ray_actor_class__, name)

    def __dir__(self) -> list[str]:
        user_names = [name for name in dir(self.__ray_actor_class__) if not _is_special_name(name)]
        return sorted(name for name in {*super().__dir__(), *user_names} if hasattr(self, name))

    def __reduce__(self) -> tuple[Any, ...]:
        return make_actor_class, (self.__ray_actor_class__, self._default_options)


def make_actor_class[T](user_class: type[T], options: Mapping[str, Any]) -> ActorClass[T]:
    """Wrap `user_class` with checked `options`."""
    return _make_named_subclass(user_class.__name__, user_class.__module__)(user_class, options)


@functools.cache
def _make_named_subclass(class_name: str, module: str) -> type[ActorClass[Any]]:
    """Return a type that is named as in Ray, since programs read the user's class from the name."""
    return type(f"ActorClass({class_name})", (ActorClass,), {"__module__": module})


def outline_actor(cls: type, max_concurrency: int | None, max_task_retries: int) -> ActorOutline:
    """Describe an actor of `cls` for those who call it."""
    is_async = signatures.has_async_methods(cls)
    concurrency = max_concurrency or (_DEFAULT_ASYNC_CONCURRENCY if is_async else 1)
    return ActorOutline(
        class_name=cls.__name__,
        methods=signatures.outline_methods(cls),
        keeps_order=concurrency == 1 and not is_async,
        max_task_retries=max_task_retries,
        concurrency=concurrency,
    )


def _copy_function(function: FunctionType) -> FunctionType:
    """Return another object that behaves and looks like `function`."""
    copied = FunctionType(
        function.__code__,
        function.__globals__,
        argdefs=function.__defaults__,
        closure=function.__closure__,
    )
    attributes = (*functools.WRAPPER_ASSIGNMENTS, "__kwdefaults__")
    functools.update_wrapper(copied, function, assigned=attributes)
    return copied


def _is_special_name(name: str) -> bool:
    """Return whether `name` is Python's own. Pickle and `copy` must not find the user's."""
    return name.startswith("__") and name.endswith("__")
