"""Load an object entry, "package.module:object", and check it before it is called.

The object is a function or a class. A class may have the *stages* `setup`, `run` and `teardown`,
which `main.py` calls in this order.
"""

from __future__ import annotations

import importlib
import inspect
import os
import pickle
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple

from runtime.base.annotations import read_signature
from runtime.calls import method
from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.worker import scripts


class LoadedObject(NamedTuple):
    """The function or class of an entry, and the module whose `@rpc` functions go with it."""

    module: types.ModuleType
    callable: Callable[..., Any]


def load_object(entry: Entry) -> LoadedObject:
    """Import the entry's module, and find the object in it.

    Raises `MisuseError` if the module or the object does not exist, or the object cannot be called.
    An error in the module's own code is raised as it is.
    """
    module_name, colon, attribute_path = entry.target.partition(":")
    if not colon or not module_name or not attribute_path:
        raise MisuseError(
            f"entry {entry.target!r}: expected \"package.module:object\", as in 'pkg.mod:run'"
        )
    sys.path.insert(0, os.getcwd())
    sys.argv = [entry.target, *entry.args]
    scripts.install_empty_main()

    if entry.code:
        from runtime.plan import by_value  # Imported late, since few workers need cloudpickle.

        by_value.enable()
        # Return an empty module, so that no `@rpc` functions are exported from it. The program that
        # has sent the object exports its functions itself.
        return LoadedObject(types.ModuleType("__main__"), pickle.loads(entry.code))

    module = _import_module(module_name, entry.target)
    value: Any = module
    for attribute in attribute_path.split("."):
        if not hasattr(value, attribute):
            raise MisuseError(_describe_missing_attribute(entry.target, value, attribute))
        value = getattr(value, attribute)
    if not callable(value):
        raise MisuseError(
            f"entry {entry.target!r} is {type(value).__name__!r}: expected a function or a class"
        )
    return LoadedObject(module, value)


def _import_module(name: str, target: str) -> types.ModuleType:
    """Import the module of the entry `target`. Raises `MisuseError` if there is no such module."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if scripts.is_module_itself_missing(error, name):
            raise MisuseError(
                f"entry {target!r}: no module named {error.name!r} in {scripts.describe_sys_path()}"
            ) from None
        if (error.name or "").startswith("runtime."):
            hidden_file = scripts.find_other_runtime_package()
            if hidden_file:
                error.add_note(
                    f"{hidden_file} is hidden by peer-runtime's package: rename it, or run a "
                    "script or module"
                )
        raise


def _describe_missing_attribute(target: str, owner: Any, name: str) -> str:
    """Say that `owner` has no attribute `name`, and suggest callables with similar names."""
    import difflib  # Only this message needs it.

    owner_text = f"module {owner.__name__!r}" if inspect.ismodule(owner) else repr(owner)
    message = f"entry {target!r}: {owner_text} has no {name!r}"

    public_names = [other for other in dir(owner) if not other.startswith("_")]
    # Call `getattr` only for the similar names, since a lazy module imports something for each name
    # that is fetched.
    similar_names = difflib.get_close_matches(name, public_names)
    suggestions = [repr(other) for other in similar_names if callable(getattr(owner, other, None))]
    if suggestions:
        message += f"; did you mean {' or '.join(suggestions)}?"
    return message


def choose_arguments(
    function: Callable[..., Any], load_config: Callable[[], Any], target: str
) -> list[Any]:
    """Return the arguments for a function entry: the job's config if it takes one, else none.

    Raises `MisuseError` if the function needs any other arguments.
    """
    try:
        parameters = read_signature(function).parameters.values()
    except (TypeError, ValueError):  # Some callables of extension modules have no signature.
        return []

    positional = []
    required_keywords = []
    for parameter in parameters:
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            positional.append(parameter)
        elif parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
            required_keywords.append(parameter)
    required = [parameter for parameter in positional if parameter.default is parameter.empty]

    if len(required) > 1 or required_keywords:
        names = ", ".join(parameter.name for parameter in required + required_keywords)
        raise MisuseError(
            f"entry {target!r} needs the arguments ({names}): a function entry takes none, or one, "
            "which gets the job's config"
        )
    if required or len(positional) == 1:
        return [load_config()]
    return []


def check_constructor(cls: Callable[..., Any], target: str) -> None:
    """Raise `MisuseError` if a class entry cannot be constructed without arguments."""
    try:
        read_signature(cls).bind()
    except TypeError as error:
        raise MisuseError(
            f"entry {target!r}: a class entry is constructed without arguments, but its "
            f"constructor says: {error}; the job's config is current_worker().job_info.user_config"
        ) from None
    except ValueError:
        pass  # It has no signature to check.


def has_stage(class_or_instance: Any, name: str) -> bool:
    """Return whether a class entry has the stage `name`: "setup", "run" or "teardown".

    An `@rpc` method of that name which needs arguments is no stage, but only for remote callers.
    """
    cls = class_or_instance
    if not inspect.isclass(cls):
        cls = type(class_or_instance)
    if name not in method.find_rpc_methods(cls):
        return getattr(class_or_instance, name, None) is not None

    # Pass a stand-in for `self`, since an ordinary method is unbound when it is looked up on the
    # class.
    needs_self = inspect.isfunction(inspect.getattr_static(cls, name))
    arguments = [class_or_instance] if needs_self else []
    try:
        read_signature(getattr(cls, name)).bind(*arguments)
    except TypeError:
        return False
    return True
