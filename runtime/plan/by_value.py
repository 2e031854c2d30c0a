"""Pickle functions and classes with their code where the receiver cannot import them.

That is the case for those of a script, of a notebook, and of a file that was loaded by hand.
cloudpickle takes them apart. `code/arrivals.py` merges their globals and attributes with the
receiver's.
"""

from __future__ import annotations

import enum
import functools
import io
import itertools
import multiprocessing
import os
import pickle
import sys
import uuid
from contextlib import suppress
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, TypeAliasType

import cloudpickle

from runtime.base import private_names
from runtime.plan.code import (
    arrivals,
    lazy_annotations,
    modules,
    reducers,
    resolvers,
    sources,
    tensorclasses,
    variables,
)
from runtime.plan.code.arrivals import Arrival, Edition, FunctionHeader
from runtime.plan.code.fingerprints import (
    Fingerprint,
    Fingerprinter,
    UnsendableError,
    describe_global,
)
from runtime.plan.code.modules import Deferred, is_found_under_own_name
from runtime.wire import values

_ReduceTuple = tuple[Any, ...]
_Fingerprints = dict[str, Fingerprint]

_INTERNAL_CLASS_STATE_KEYS = ("_abc_impl", "__slotnames__")
"""The keys in cloudpickle's state of a class that Python has added, and the user did not define."""

_edition_numbers = itertools.count(1)


class _CopyingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that sends functions and classes as copies, without updating those that the
    receiver already has.
    """

    # Most values hold no code, so these are made on first use.
    _cached_arrival: Deferred | None = None
    _cached_fingerprinter: Fingerprinter | None = None
    _empty_cells_by_id: dict[int, tuple[CellType, CellType]] | None = None
    """By `id`, each cell of a closure, with the empty one that is sent in its place."""

    @property
    def _arrival(self) -> Deferred:
        if self._cached_arrival is None:
            self._cached_arrival = Deferred(_begin_arrival, self._find_added_path_folders())
        return self._cached_arrival

    @property
    def _fingerprinter(self) -> Fingerprinter:
        if self._cached_fingerprinter is None:
            self._cached_fingerprinter = Fingerprinter()
        return self._cached_fingerprinter

    def reducer_override(self, value: Any) -> Any:
        """Reduce the values that hold code, or that cloudpickle would copy wrongly."""
        kind: Any = type(value)
        if kind is FunctionType or issubclass(kind, type):
            return self._reduce_definition(value)
        if kind is TypeAliasType and self._is_pickled_by_name(value):
            return self._reduce_by_name(value.__module__, value.__name__)
        reducer = reducers.find_reducer(kind)
        if reducer is not None:
            return reducer(value)
        if kind is CodeType:
            return sources.reduce_code(value, self._arrival)
        if kind is ModuleType:
            return self._reduce_module(value)
        if resolvers.is_omegaconf_node_type(kind):
            return self._reduce_config_node(value)
        return NotImplemented

    def _reduce_definition(self, value: Any) -> Any:
        """Reduce a function or a class: by name if the receiver has it, or else by value."""
        if self._is_pickled_by_name(value):
            return self._reduce_by_name(value.__module__, value.__qualname__)
        if lazy_annotations.is_annotate_function(value):
            return lazy_annotations.reduce_annotate_function(value)
        module = sys.modules.get(value.__module__)
        if modules.is_unimportable_module(module) and is_found_under_own_name(value):
            cloudpickle.register_pickle_by_value(module)
        is_function = type(value) is FunctionType
        readable = lazy_annotations.make_readable(value) if is_function else value
        reduced = super().reducer_override(readable)
        if reduced is NotImplemented:
            return reduced
        _require_known_reductions()
        if len(reduced) < 6:  # A built-in type, such as NoneType.
            return reduced
        arrivals.transferred_definitions.add(value)
        if is_function:
            return self._reduce_function(value, reduced)
        return self._reduce_class(value, reduced)

    def _reduce_function(self, function: FunctionType, reduced: _ReduceTuple) -> _ReduceTuple:
        """Adapt cloudpickle's reduce tuple for a function, so that the receiver's `Arrival`
        rebuilds the function and merges its globals.
        """
        make, arguments, state, _, _, fill = reduced
        _, slots = state
        if function.__closure__:
            closure = tuple(map(self._find_empty_cell, function.__closure__))
            arguments = (*arguments[:-1], closure)
        slots["__globals__"] = variables.read_globals(function)
        lazy_annotations.add_annotate_function(slots)
        type_parameters = getattr(function, "__type_params__", ())
        if type_parameters:  # Add them, since cloudpickle drops them.
            slots["__type_params__"] = type_parameters
        if slots["__defaults__"]:
            slots["__defaults__"] = tuple(
                map(modules.refer_to_process_state, slots["__defaults__"])
            )
        library = modules.find_library_of_function(function)
        if reducers.is_singledispatch_function(function):
            make = reducers.make_dispatcher
            arguments = ()
            fill = reducers.fill_dispatcher
            state = reducers.get_singledispatch_state(function)
        elif library is not None and not variables.is_method_without_globals(function):
            # Give a closure from a library, such as a decorator's wrapper, the globals of the
            # receiver's own copy of that library.
            slots["_cloudpickle_submodules"] = []
            arguments = (arguments[0], Deferred(modules.get_globals, library), *arguments[2:])
        else:
            description = self._fingerprint_function_globals(function, slots["__globals__"])
            if description is not None:
                header, fingerprints = description
                making = (self._arrival, header, make, arguments)
                filling = (Arrival.fill_function, self._arrival, header, fill, state, fingerprints)
                return Arrival.make_function, making, filling, None, None, _fill
        return make, arguments, (Arrival.fill_copy, self._arrival, fill, state), None, None, _fill

    def _find_empty_cell(self, cell: CellType) -> CellType:
        """Return the empty closure cell to pickle in place of `cell`.

        All closures of one variable get the same one, whereas cloudpickle gives each its own.
        """
        if self._empty_cells_by_id is None:
            self._empty_cells_by_id = {}
        _, empty = self._empty_cells_by_id.setdefault(id(cell), (cell, CellType()))
        return empty

    def _reduce_class(self, cls: type, reduced: _ReduceTuple) -> _ReduceTuple:
        """Adapt cloudpickle's reduce tuple for a class, so that the receiver's `Arrival` rebuilds
        the class and merges its attributes.
        """
        if tensorclasses.is_tensorclass(cls):
            reduced = tensorclasses.undecorate(cls, reduced)
        elif issubclass(cls, enum.Enum):
            _add_enum_aliases(cls, reduced)
        else:
            attributes, _ = reduced[2]
            attributes.update(_find_attributes_repeated_from_bases(cls))
        make, arguments, state, _, _, fill = reduced
        attributes, _ = state
        lazy_annotations.evaluate_in_class_attributes(cls, attributes)
        for name, value in attributes.items():
            attributes[name] = modules.refer_to_process_state(value)
        own = {
            name: value
            for name, value in attributes.items()
            if name not in _INTERNAL_CLASS_STATE_KEYS
        }
        fingerprints = self._fingerprint_class_attributes(cls, own)
        edition = _find_class_edition(cls, fingerprints)
        filling = (Arrival.fill_class, self._arrival, fill, state, fingerprints, edition)
        file = getattr(sys.modules.get(cls.__module__), "__file__", None)
        if file is not None and cls.__module__ != "__main__" and is_found_under_own_name(cls):
            making = (cls.__module__, file, cls.__qualname__, make, arguments)
            return arrivals.make_class_of_file, making, filling, None, None, _fill
        return make, arguments, filling, None, None, _fill

    def _reduce_module(self, module: ModuleType) -> Any:
        if sys.modules.get(module.__name__) is not module:
            return NotImplemented
        return self._reduce_by_name(module.__name__, "")

    def _reduce_by_name(self, module_name: str, qualname: str) -> Any:
        """Leave an importable object to pickle, unless the receiver's path lacks its folder."""
        folders = self._find_added_path_folders()
        if folders and modules.is_in_folders(module_name, folders):
            return modules.import_late, (folders, module_name, qualname)
        return NotImplemented

    def _reduce_config_node(self, node: Any) -> Any:
        """Reduce a part of an OmegaConf config together with the resolvers that it calls."""
        sendable = {}
        for name, resolver in resolvers.find_used_resolvers(node).items():
            # Leave out a resolver that cannot be sent. The receiver may have registered it itself,
            # and OmegaConf raises there otherwise.
            with suppress(UnsendableError):
                self._fingerprinter.take(resolver, f"the OmegaConf resolver {name!r}")
                sendable[name] = resolver
        if not sendable:
            return NotImplemented
        make, arguments, *rest = node.__reduce_ex__(self.proto)
        return resolvers.make_node, (sendable, make, arguments), *rest

    def _is_pickled_by_name(self, value: Any) -> bool:
        """Return whether a function or class is pickled by name, because the receiver has it too.

        All ranks of a script have the same `__main__`.
        """
        return is_found_under_own_name(value) and value not in arrivals.transferred_definitions

    def _find_added_path_folders(self) -> modules.AddedPathFolders:
        return ()

    def _fingerprint_function_globals(
        self, function: FunctionType, used: dict[str, Any]
    ) -> tuple[FunctionHeader, _Fingerprints] | None:
        """Return what the receiver needs to merge the globals `used`, or None to send a copy."""
        return None

    def _fingerprint_class_attributes(
        self, cls: type, attributes: dict[str, Any]
    ) -> _Fingerprints | None:
        """Return the hashes by which the receiver finds the changed attributes of `cls`, or None if
        it must not update the class from them.
        """
        if cls in arrivals.class_digests:
            return None
        return self._fingerprinter.fingerprint_attributes(cls, attributes)


class Pickler(_CopyingPickler):
    """The pickler of a program that drives a job.

    No other process has its `__main__`, and its changes replace the values that workers have.
    """

    def _is_pickled_by_name(self, value: Any) -> bool:
        return modules.is_importable(value)

    def _find_added_path_folders(self) -> modules.AddedPathFolders:
        return modules.find_added_path_folders()

    def _reduce_module(self, module: ModuleType) -> Any:
        if modules.is_unimportable_module(module) and module.__name__ in sys.modules:
            cloudpickle.register_pickle_by_value(module)
            return NotImplemented
        return super()._reduce_module(module)

    def _fingerprint_function_globals(
        self, function: FunctionType, used: dict[str, Any]
    ) -> tuple[FunctionHeader, _Fingerprints] | None:
        """Fingerprint the globals `used`, so that the receiver takes only the changed ones."""
        namespace = function.__globals__
        if "__name__" not in namespace or variables.is_made_by_dataclass(function):
            return None
        fingerprints = {
            name: self._fingerprinter.take(value, describe_global(function, name))
            for name, value in used.items()
        }
        qualname = function.__qualname__
        digest = None
        if (
            function.__module__ == "__main__"
            and qualname.isidentifier()
            and is_found_under_own_name(function)
        ):
            digest, _ = self._fingerprinter.take(function, f"the function {qualname}")
        origin = (
            _get_unique_process_name(os.getpid()),
            namespace["__name__"],
            namespace.get("__file__"),
        )
        shares_globals = self._fingerprinter.uses_assigned_global(function)
        return FunctionHeader(origin, shares_globals, qualname, digest), fingerprints

    def _fingerprint_class_attributes(self, cls: type, attributes: dict[str, Any]) -> _Fingerprints:
        return self._fingerprinter.fingerprint_attributes(cls, attributes)


class _ChildPickler(_CopyingPickler):
    """The pickler for a worker's child processes. It passes the program's changes on to them."""

    def _fingerprint_function_globals(
        self, function: FunctionType, used: dict[str, Any]
    ) -> tuple[FunctionHeader, _Fingerprints] | None:
        """Return the hashes of the function's globals as this worker has received them, so that a
        child process takes only the changed ones.
        """
        record = arrivals.get_origin_and_hashes(function)
        if record is None:
            return None
        origin, digests = record
        shares_globals = arrivals.shares_globals(function, origin)
        header = FunctionHeader(origin, shares_globals, function.__qualname__, None)
        return header, {name: (digests.get(name, b""), None) for name in used}

    def _fingerprint_class_attributes(
        self, cls: type, attributes: dict[str, Any]
    ) -> _Fingerprints | None:
        digests = arrivals.class_digests.get(cls)
        if digests is None:
            return None
        return {name: (digest, None) for name, digest in digests.items() if name in attributes}


def enable(*, program: bool = False) -> None:
    """Make this process pickle functions and classes by value from now on.

    A worker needs that once it has received such code. `program` is true in the program that drives
    the job.
    """
    if program:
        values.PICKLER = Pickler
    elif values.PICKLER is not Pickler:
        values.PICKLER = _CopyingPickler
        forking_pickler: Any = ForkingPickler
        forking_pickler.reducer_override = staticmethod(_reduce_for_child_process)


@functools.cache
def _require_known_reductions() -> None:
    """Refuse to send code if cloudpickle takes it apart in a way that this module cannot adapt."""

    def reduce_samples() -> bool:
        reduce = cloudpickle.Pickler(io.BytesIO()).reducer_override
        _, _, (_, slots), _, _, _ = reduce(lambda: None)
        _, _, (attributes, _), _, _, _ = reduce(type("Sample", (), {"attribute": 1}))
        _, (_, _, _, members, *_), *_ = reduce(enum.Enum("Sample", {"MEMBER": 1}))
        used_slots = {"__globals__", "__defaults__", "_cloudpickle_submodules"}
        has_known_state = used_slots <= slots.keys() and "attribute" in attributes
        return has_known_state and members == {"MEMBER": 1}

    if not private_names.passes(reduce_samples):
        raise private_names.build_refusal(
            "sending code that workers cannot import",
            "cloudpickle",
            "pickles functions in a way that peer-runtime does not support",
        )


def _begin_arrival(late_folders: modules.AddedPathFolders) -> Arrival:
    """Prepare the receiver for a pickle that has code. This runs when it is unpickled."""
    enable()
    # The `import` statements inside the received functions may need these folders.
    modules.add_folders_to_sys_path(late_folders)
    return Arrival(_get_unique_process_name(os.getpid()), is_program=values.PICKLER is Pickler)


def _add_enum_aliases(cls: type[enum.Enum], reduced: _ReduceTuple) -> None:
    """Make members of the aliases and combined flags, which cloudpickle sends as attributes."""
    _, (_, _, _, members, *_), (attributes, _), *_ = reduced
    members.clear()
    for name, member in cls.__members__.items():
        members[name] = member.value
        attributes.pop(name, None)


def _find_attributes_repeated_from_bases(cls: type) -> dict[str, Any]:
    """Return the attributes that `cls` sets to the same object as a base. cloudpickle drops them.

    Python's own attributes, such as `__slots__`, are left to it.
    """
    repeated = {}
    for name, value in vars(cls).items():
        if name.endswith("_") and type(value) is not FunctionType:
            continue
        if any(name in vars(base) and vars(base)[name] is value for base in cls.__bases__):
            repeated[name] = value
    return repeated


def _find_class_edition(cls: type, fingerprints: _Fingerprints | None) -> Edition | None:
    """Return the `Edition`, or version, under which `cls` is sent.

    A class defined in this process gets a new one, and a received class keeps the one that it came
    with.
    """
    if fingerprints is None or cls in arrivals.class_digests:
        return arrivals.class_editions.get(cls)
    digests = {name: digest for name, (digest, _) in fingerprints.items()}
    return Edition(next(_edition_numbers), digests)


def _fill(definition: Any, filling: tuple[Any, ...]) -> None:
    """Set the state of an unpickled function or class by calling a method of `Arrival`.

    `filling` has the method and its arguments, since pickle passes a state setter only two values.
    """
    method, arrival, *arguments = filling
    method(arrival, definition, *arguments)


@functools.cache
def _get_unique_process_name(pid: int) -> str:
    """Return a name that no other process has, not even a fork of this one."""
    return uuid.uuid4().hex


def _reduce_for_child_process(value: Any) -> Any:
    """Pickle a function or class that was received by value for a `multiprocessing` child.

    It is sent by value again, unless the child has inherited it and can find it by name.
    """
    definition = value.__wrapped__ if type(value) is variables.LRU_CACHE_TYPE else value
    if (
        not isinstance(definition, type | FunctionType)
        or definition not in arrivals.transferred_definitions
    ):
        return NotImplemented
    # Prefer pickling by name: a forked child then uses the globals that it has inherited, and no
    # global has to be pickled.
    can_go_by_name = is_found_under_own_name(value) and get_spawning_popen() is None
    if can_go_by_name and all(
        map(_has_inherited_all_received_code, multiprocessing.active_children())
    ):
        return NotImplemented
    is_worker = multiprocessing.parent_process() is None
    stream = io.BytesIO()
    pickler = _ChildPickler(stream) if is_worker else _CopyingPickler(stream)
    try:
        pickler.dump(value)
    except Exception:
        if not can_go_by_name:
            raise
        # A forked child then uses the definition as it was at the fork, as in plain Python.
        return NotImplemented
    return pickle.loads, (stream.getvalue(),)


def _has_inherited_all_received_code(child: Any) -> bool:
    """Return whether `child` was forked after this process last received new or changed code."""
    # If the start method is unknown, return False. The code is then sent again, which works for
    # every child.
    method = getattr(child, "_start_method", "unknown") or multiprocessing.get_start_method()
    return method == "fork" and child not in arrivals.outdated_children
