"""Rebuild functions and classes that arrive by value, and merge their state with this process's.

One rule covers globals and class attributes. If the program has changed a value since it last sent
it, the new value is taken. Otherwise this process keeps what it has, with its own changes.

A function gets globals of its own, so that the next sending does not change it while it runs. Only
the functions that use a variable which some function assigns (`global model`) share their globals.
One set of globals for all would be simpler, but `lambda: step` would then see the step of a later
call.
"""

from __future__ import annotations

import functools
import multiprocessing
import sys
import weakref
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, NamedTuple

from runtime.plan.code import variables
from runtime.plan.code.fingerprints import Fingerprint

_ORIGIN_AND_HASHES_KEY = "__runtime_arrival__"
"""The key under which the globals of a received function keep their origin and their hashes."""

_MODULE_IDENTITY_GLOBALS = ("__name__", "__file__", "__package__", "__path__")
"""The globals that say which module a namespace belongs to."""

Origin = tuple[str, str, str | None]
"""The sending program, and the name and file of a module in it."""

StateSetter = Callable[[Any, Any], Any]
"""A function that gives an empty function or class its state."""

transferred_definitions = weakref.WeakSet[Any]()
"""The classes and functions that this process has sent or received by value."""

class_digests = weakref.WeakKeyDictionary[type, dict[str, bytes]]()
"""For each class that has arrived, the hash of each attribute as the program last sent it."""

_locally_loaded_classes = weakref.WeakSet[type]()
"""Classes that were sent by value, but that this process has loaded from the same file."""

outdated_children = weakref.WeakSet[Any]()
"""Processes of `multiprocessing` that were started before the latest change arrived."""

_function_digests = weakref.WeakKeyDictionary[FunctionType, tuple[Origin, bytes]]()
"""For each function that has arrived in `__main__`, its origin and its hash."""


@dataclass
class _ReceivedModule:
    """The globals that this process has received of one module of a program."""

    latest: dict[str, tuple[bytes, Any]] = field(default_factory=dict)
    """The hash and the object of each global, from the last sending that changed it."""
    shared_globals: dict[str, Any] = field(default_factory=dict)


_received_modules = defaultdict[Origin, _ReceivedModule](_ReceivedModule)


class Edition(NamedTuple):
    """The version of a class that the driving program has sent: a serial number and the hashes of
    its attributes.

    A worker that forwards the class includes it, so that the receiver can tell which copy is newer.
    """

    number: int
    digests: dict[str, bytes]


class_editions = weakref.WeakKeyDictionary[type, Edition]()
"""The version of each class that this process has received by value."""


class FunctionHeader(NamedTuple):
    """The origin and the name of a function that is sent by value.

    The receiver chooses the function's namespace by them, before its globals are unpickled.
    """

    origin: Origin
    shares_globals: bool
    qualname: str
    digest: bytes | None
    """The function's hash, if the sender has the function under its name in `__main__`."""


class Arrival:
    """The receiver's state while it unpickles one value that contains functions or classes sent by
    value.
    """

    def __init__(self, receiver: str, is_program: bool) -> None:
        self.is_program = is_program
        self._receiving_process_name = receiver
        self._replaced_groups: set[int] = set()
        self._pending_replacements_by_group = defaultdict[int, list[Callable[[], None]]](list)
        """For each group, how to replace those of its values that were kept so far."""

    def make_function(self, header: FunctionHeader, make: Any, arguments: tuple[Any, ...]) -> Any:
        """Return a new function whose state is still to be set, or this process's existing function
        if the sender has not changed it.
        """
        code, namespace, *rest = arguments
        if header.origin[0] == self._receiving_process_name:
            # This process sent the function itself, so copy it with the globals that it arrives
            # with. Merging globals only serves to bring another process's changes into this one.
            return make(*arguments)
        if header.digest is not None:
            existing: Any = vars(sys.modules["__main__"]).get(header.qualname)
            is_function = type(existing) is FunctionType
            if is_function and _function_digests.get(existing) == (header.origin, header.digest):
                return existing
        if header.shares_globals:
            shared = _received_modules[header.origin].shared_globals
            if not shared:
                shared.update(
                    {
                        name: namespace[name]
                        for name in _MODULE_IDENTITY_GLOBALS
                        if name in namespace
                    }
                )
            namespace = shared
        namespace.setdefault(_ORIGIN_AND_HASHES_KEY, (header.origin, {}))
        return make(code, namespace, *rest)

    def fill_function(
        self,
        function: FunctionType,
        header: FunctionHeader,
        fill: StateSetter,
        state: tuple[dict[str, Any], dict[str, Any]],
        fingerprints: dict[str, Fingerprint],
    ) -> None:
        """Merge the sent globals into those of `function`, and give it the rest of its state."""
        _, slots = state
        if _ORIGIN_AND_HASHES_KEY in function.__globals__:
            sent = slots["__globals__"]
            slots["__globals__"] = {}
            for name, value in sent.items():
                self._merge_global(function.__globals__, name, value, fingerprints[name])
            _rebind_defaults_to_kept_globals(slots, sent, _received_modules[header.origin])
        if function in transferred_definitions:
            return
        fill(function, state)
        if header.digest is not None:
            _function_digests[function] = (header.origin, header.digest)
        self._define_in_main_module(function, is_newest=header.digest is not None)

    def fill_copy(self, function: FunctionType, fill: StateSetter, state: Any) -> None:
        """Set the state of a function that was sent as a plain copy, without merging its
        globals.
        """
        fill(function, state)
        self._define_in_main_module(function, is_newest=False)

    def fill_class(
        self,
        cls: type,
        fill: StateSetter,
        state: tuple[dict[str, Any], Any],
        fingerprints: dict[str, Fingerprint] | None,
        edition: Edition | None,
    ) -> None:
        """Set the attributes of a newly received class, or update those of a known class that the
        program has changed.

        A class that another worker has passed on has no `fingerprints`.
        """
        attributes, _ = state
        if cls in _locally_loaded_classes:
            return
        if cls not in transferred_definitions:
            fill(cls, state)
            sent = fingerprints or {}
            class_digests[cls] = {name: digest for name, (digest, _) in sent.items()}
            if edition is not None:
                class_editions[cls] = edition
            self._define_in_main_module(cls, is_newest=fingerprints is not None)
            return
        if cls not in class_digests or edition is None:
            return
        if fingerprints is None:
            _update_class_from_other_worker(cls, attributes, edition)
            return
        class_editions[cls] = edition
        digests = class_digests[cls]
        for name, (digest, group) in fingerprints.items():
            replace = functools.partial(_set_class_attribute, cls, name, attributes[name], digest)
            self._replace_if_group_changed(digests.get(name) != digest, group, replace)
        for name in digests.keys() - fingerprints.keys():
            del digests[name]
            if name in vars(cls):
                delattr(cls, name)

    def _merge_global(
        self, namespace: dict[str, Any], name: str, value: Any, fingerprint: Fingerprint
    ) -> None:
        """Set a global to the sent `value` if the sender has changed it, or else to the object that
        this process received earlier.
        """
        digest, group = fingerprint
        origin, digests = namespace[_ORIGIN_AND_HASHES_KEY]
        latest = _received_modules[origin].latest

        def replace() -> None:
            latest[name] = (digest, value)
            namespace[name] = value
            digests[name] = digest

        # Read the entry only once, since another thread may replace it meanwhile, by unpickling a
        # later message.
        kept_digest, kept = latest.get(name, (None, None))
        is_changed = kept_digest != digest
        self._replace_if_group_changed(is_changed, group, replace)
        if not is_changed and digests.get(name) != digest:
            namespace[name] = kept
            digests[name] = digest

    def _replace_if_group_changed(
        self, is_changed: bool, group: int | None, replace: Callable[[], None]
    ) -> None:
        """Call `replace` if the sender has changed the value, or any value in its `group`.

        The values of a group share a mutable object, so they are replaced together.

        Otherwise a new optimizer would get parameters that the model which is kept does not have.
        """
        if not is_changed and group not in self._replaced_groups:
            if group is not None:
                self._pending_replacements_by_group[group].append(replace)
            return
        replace()
        _mark_child_processes_outdated()
        if group is not None:
            self._replaced_groups.add(group)
            for replace_earlier in self._pending_replacements_by_group.pop(group, ()):
                replace_earlier()

    def _define_in_main_module(self, definition: Any, is_newest: bool) -> None:
        """Add a received function or class to `__main__`, where `torch.save` and `multiprocessing`
        look it up by name.
        """
        transferred_definitions.add(definition)
        main = vars(sys.modules["__main__"])
        # Never add to `__main__` in the program that drives the job, or in a worker that runs a
        # script. Their own globals must stay as they are.
        if definition.__module__ != "__main__" or self.is_program or "__file__" in main:
            return
        name = definition.__qualname__
        if name.isidentifier() and (
            name not in main or (is_newest and _is_transferred_definition(main[name]))
        ):
            main[name] = definition
            _mark_child_processes_outdated()


def make_class_of_file(
    module_name: str, file: str, qualname: str, make: Any, arguments: tuple[Any, ...]
) -> Any:
    """Return this process's own class if it has loaded the same file, or else an empty class."""
    module = sys.modules.get(module_name)
    own = getattr(module, qualname, None)
    if own is None or getattr(module, "__file__", None) != file:
        return make(*arguments)
    _locally_loaded_classes.add(own)
    return own


def get_origin_and_hashes(function: FunctionType) -> tuple[Origin, dict[str, bytes]] | None:
    """Return the origin and the hashes of the globals that `function` has arrived with."""
    return function.__globals__.get(_ORIGIN_AND_HASHES_KEY)


def shares_globals(function: FunctionType, origin: Origin) -> bool:
    """Return whether `function` has the globals that the functions from `origin` share."""
    return function.__globals__ is _received_modules[origin].shared_globals


def _update_class_from_other_worker(
    cls: type, attributes: dict[str, Any], edition: Edition
) -> None:
    """Update `cls` from the `attributes` that another worker has forwarded, if that worker has a
    newer version of the class.
    """
    own = class_editions.get(cls)
    if own is None or edition.number <= own.number:
        return
    class_editions[cls] = edition
    for name in own.digests.keys() | edition.digests.keys():
        if own.digests.get(name) == edition.digests.get(name):
            continue
        if _uses_shared_globals(vars(cls).get(name)):
            # Keep this process's method, as plain pickle does. The other worker's copy would bring
            # that worker's globals along, and so use its model, for example, in place of ours.
            continue
        # Forget the attribute's digest, so that this forwarded copy is replaced when the program
        # that drives the job next sends the class.
        class_digests[cls].pop(name, None)
        if name in attributes:
            setattr(cls, name, attributes[name])
        elif name in vars(cls):
            delattr(cls, name)
        _mark_child_processes_outdated()


def _uses_shared_globals(member: Any) -> bool:
    """Return whether a class member has a function whose globals are shared with others."""
    for function in variables.unwrap(member):
        record = get_origin_and_hashes(function)
        if record is not None and shares_globals(function, record[0]):
            return True
    return False


def _is_transferred_definition(value: Any) -> bool:
    return isinstance(value, type | FunctionType) and value in transferred_definitions


def _set_class_attribute(cls: type, name: str, value: Any, digest: bytes) -> None:
    setattr(cls, name, value)
    class_digests[cls][name] = digest


def _mark_child_processes_outdated() -> None:
    """Record that the child processes which are running now lack the code or value that was just
    received.
    """
    outdated_children.update(multiprocessing.active_children())


def _rebind_defaults_to_kept_globals(
    slots: dict[str, Any], sent: dict[str, Any], module: _ReceivedModule
) -> None:
    """Point a function's default arguments at the globals that this process has kept in place of
    the sent copies.

    So `x is DEFAULT` stays true in `def f(x=DEFAULT)`.
    """
    kept = {id(value): module.latest[name][1] for name, value in sent.items()}
    if slots["__defaults__"]:
        slots["__defaults__"] = tuple(kept.get(id(item), item) for item in slots["__defaults__"])
    for name, item in (slots["__kwdefaults__"] or {}).items():
        slots["__kwdefaults__"][name] = kept.get(id(item), item)
