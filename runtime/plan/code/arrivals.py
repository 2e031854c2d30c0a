"""Rebuild functions and classes that arrive by value, and merge their state with this process's.

One rule covers globals and class attributes. If the program has changed a value since it last sent
it, the new value is taken. Otherwise this process keeps what it has, with its own changes.

A function gets globals of its own, so that the next sending does not change it while it runs. Only
the functions that use a variable which some function assigns (`global model`) share their globals.
"""

from __future__ import annotations

import functools
import logging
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

log = logging.getLogger(__name__)

_RECORD_KEY = "__runtime_arrival__"
"""The key under which the globals of a received function keep their origin and their hashes."""

_MODULE_IDENTITY = ("__name__", "__file__", "__package__", "__path__")
"""The globals that say which module a namespace belongs to."""

Origin = tuple[str, str, str | None]
"""The sending program, and the name and file of a module in it."""

Fill = Callable[[Any, Any], Any]
"""A function that gives an empty function or class its state."""

known = weakref.WeakSet[Any]()
"""Classes and functions that have left or arrived by value."""

class_digests = weakref.WeakKeyDictionary[type, dict[str, bytes]]()
"""For each class that has arrived, the hash of each attribute as the program last sent it."""

_own_classes = weakref.WeakSet[type]()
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


_modules = defaultdict[Origin, _ReceivedModule](_ReceivedModule)


class Edition(NamedTuple):
    """One sending of a class by its program. A worker that passes the class on names it."""

    number: int
    digests: dict[str, bytes]


editions = weakref.WeakKeyDictionary[type, Edition]()
"""For each class that has arrived, the edition that it is in."""


class FunctionHeader(NamedTuple):
    """The facts by which a receiver finds a function's place, before its globals have arrived."""

    origin: Origin
    shares_globals: bool
    qualname: str
    digest: bytes | None
    """The function's hash, if the sender has the function under its name in `__main__`."""


class Arrival:
    """The state of the receiver while it unpickles one value."""

    def __init__(self, receiver: str, is_program: bool) -> None:
        self.is_program = is_program
        self._receiver = receiver
        self._replaced_groups: set[int] = set()
        self._kept = defaultdict[int, list[Callable[[], None]]](list)
        """For each group, how to replace those of its values that were kept so far."""

    def make_function(self, header: FunctionHeader, make: Any, arguments: tuple[Any, ...]) -> Any:
        """Return an empty function, or the one that is here already if nothing has changed."""
        code, namespace, *rest = arguments
        if header.origin[0] == self._receiver:
            return make(*arguments)  # The sender's own function has come back. It is only a copy.
        if header.digest is not None:
            existing: Any = vars(sys.modules["__main__"]).get(header.qualname)
            is_function = type(existing) is FunctionType
            if is_function and _function_digests.get(existing) == (header.origin, header.digest):
                return existing
        if header.shares_globals:
            shared = _modules[header.origin].shared_globals
            if not shared:
                shared.update(
                    {name: namespace[name] for name in _MODULE_IDENTITY if name in namespace}
                )
            namespace = shared
        namespace.setdefault(_RECORD_KEY, (header.origin, {}))
        return make(code, namespace, *rest)

    def fill_function(
        self,
        function: FunctionType,
        header: FunctionHeader,
        fill: Fill,
        state: tuple[dict[str, Any], dict[str, Any]],
        fingerprints: dict[str, Fingerprint],
    ) -> None:
        """Merge the sent globals into those of `function`, and give it the rest of its state."""
        _, slots = state
        if _RECORD_KEY in function.__globals__:
            sent = slots["__globals__"]
            slots["__globals__"] = {}
            for name, value in sent.items():
                self._merge_global(function.__globals__, name, value, fingerprints[name])
            _rebind_defaults_to_kept_globals(slots, sent, _modules[header.origin])
        if function in known:
            return
        fill(function, state)
        if header.digest is not None:
            _function_digests[function] = (header.origin, header.digest)
        self._enter_in_main(function, is_newest=header.digest is not None)

    def fill_copy(self, function: FunctionType, fill: Fill, state: Any) -> None:
        """Fill a function that has no globals to merge."""
        fill(function, state)
        self._enter_in_main(function, is_newest=False)

    def fill_class(
        self,
        cls: type,
        fill: Fill,
        state: tuple[dict[str, Any], Any],
        fingerprints: dict[str, Fingerprint] | None,
        edition: Edition | None,
    ) -> None:
        """Fill a new class, or give a known one the attributes that the program has changed.

        A class that another worker has passed on has no `fingerprints`.
        """
        attributes, _ = state
        if cls in _own_classes:
            return
        if cls not in known:
            fill(cls, state)
            sent = fingerprints or {}
            class_digests[cls] = {name: digest for name, (digest, _) in sent.items()}
            if edition is not None:
                editions[cls] = edition
            self._enter_in_main(cls, is_newest=fingerprints is not None)
            return
        if cls not in class_digests or edition is None:
            return
        if fingerprints is None:
            _update_from_other_worker(cls, attributes, edition)
            return
        editions[cls] = edition
        digests = class_digests[cls]
        for name, (digest, group) in fingerprints.items():
            replace = functools.partial(_set_attribute, cls, name, attributes[name], digest)
            self._merge(digests.get(name) != digest, group, replace)
        for name in digests.keys() - fingerprints.keys():
            del digests[name]
            if name in vars(cls):
                delattr(cls, name)

    def _merge_global(
        self, namespace: dict[str, Any], name: str, value: Any, fingerprint: Fingerprint
    ) -> None:
        """Set a global to the sent `value` if that has changed, or else to the kept one."""
        digest, group = fingerprint
        origin, digests = namespace[_RECORD_KEY]
        latest = _modules[origin].latest

        def replace() -> None:
            latest[name] = (digest, value)
            namespace[name] = value
            digests[name] = digest

        # It is read once, since another thread may unpickle a later sending meanwhile.
        kept_digest, kept = latest.get(name, (None, None))
        is_changed = kept_digest != digest
        self._merge(is_changed, group, replace)
        if not is_changed and digests.get(name) != digest:
            namespace[name] = kept
            digests[name] = digest

    def _merge(self, is_changed: bool, group: int | None, replace: Callable[[], None]) -> None:
        """Call `replace` if its value has changed, or one that shares a part with it.

        Otherwise a new optimizer would get parameters that the model which is kept does not have.
        """
        if not is_changed and group not in self._replaced_groups:
            if group is not None:
                self._kept[group].append(replace)
            return
        replace()
        _note_change()
        if group is not None:
            self._replaced_groups.add(group)
            for replace_earlier in self._kept.pop(group, ()):
                replace_earlier()

    def _enter_in_main(self, definition: Any, is_newest: bool) -> None:
        """Enter a definition in `__main__`, where `torch.save` and `multiprocessing` look."""
        known.add(definition)
        main = vars(sys.modules["__main__"])
        # A script's own globals stay as they are.
        if definition.__module__ != "__main__" or self.is_program or "__file__" in main:
            return
        name = definition.__qualname__
        if name.isidentifier() and (name not in main or (is_newest and _has_arrived(main[name]))):
            main[name] = definition
            _note_change()


def make_class_of_file(
    module_name: str, file: str, qualname: str, make: Any, arguments: tuple[Any, ...]
) -> Any:
    """Return this process's own class if it has loaded the same file, or else an empty class."""
    module = sys.modules.get(module_name)
    own = getattr(module, qualname, None)
    if own is None or getattr(module, "__file__", None) != file:
        return make(*arguments)
    _own_classes.add(own)
    return own


def get_record(function: FunctionType) -> tuple[Origin, dict[str, bytes]] | None:
    """Return the origin and the hashes of the globals that `function` has arrived with."""
    return function.__globals__.get(_RECORD_KEY)


def shares_globals(function: FunctionType, origin: Origin) -> bool:
    """Return whether `function` has the globals that the functions from `origin` share."""
    return function.__globals__ is _modules[origin].shared_globals


def _update_from_other_worker(cls: type, attributes: dict[str, Any], edition: Edition) -> None:
    """Take the program's changes from another worker's `attributes`, if it has a later edition."""
    own = editions.get(cls)
    if own is None or edition.number <= own.number:
        return
    editions[cls] = edition
    for name in own.digests.keys() | edition.digests.keys():
        if own.digests.get(name) == edition.digests.get(name):
            continue
        if _uses_shared_globals(vars(cls).get(name)):
            # The other worker's copy would bring that worker's model, say, in place of this one's.
            _warn_of_kept_method(f"{cls.__qualname__}.{name}")
            continue
        class_digests[cls].pop(name, None)  # The program's next sending replaces the copy.
        if name in attributes:
            setattr(cls, name, attributes[name])
        elif name in vars(cls):
            delattr(cls, name)
        _note_change()


def _uses_shared_globals(member: Any) -> bool:
    """Return whether a class member has a function whose globals are shared with others."""
    for function in variables.unwrap(member):
        record = get_record(function)
        if record is not None and shares_globals(function, record[0]):
            return True
    return False


@functools.cache
def _warn_of_kept_method(name: str) -> None:
    log.warning(
        "the program has changed %s or its globals, and another worker has passed that on. This "
        "worker keeps the old ones, since the method uses a variable that is assigned with "
        "`global`: send the object from the program, or keep the value in the object",
        name,
    )


def _has_arrived(value: Any) -> bool:
    return isinstance(value, type | FunctionType) and value in known


def _set_attribute(cls: type, name: str, value: Any, digest: bytes) -> None:
    setattr(cls, name, value)
    class_digests[cls][name] = digest


def _note_change() -> None:
    """Remember that the child processes which run now lack what has just arrived."""
    outdated_children.update(multiprocessing.active_children())


def _rebind_defaults_to_kept_globals(
    slots: dict[str, Any], sent: dict[str, Any], module: _ReceivedModule
) -> None:
    """Keep `x is DEFAULT` true in `def f(x=DEFAULT)`, where an earlier `DEFAULT` was kept."""
    kept = {id(value): module.latest[name][1] for name, value in sent.items()}
    if slots["__defaults__"]:
        slots["__defaults__"] = tuple(kept.get(id(item), item) for item in slots["__defaults__"])
    for name, item in (slots["__kwdefaults__"] or {}).items():
        slots["__kwdefaults__"][name] = kept.get(id(item), item)
