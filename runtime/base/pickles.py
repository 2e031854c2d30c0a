"""Let the objects that users have pickled load again after their classes have moved.

A pickle names the module of each class, so a move would break it. Two things prevent that:

- A public class is marked with `pickle_by_public_name`. Its pickles name only `runtime`.
- Pickles of earlier releases, files of `torch.save`, and private classes inside of a pickle do name
  modules. When such a module goes, it is listed in `_FORMER_MODULES`. If it stays, it keeps the old
  name as an alias.

`tests/unit/test_released_pickles.py` fails for a move that needs either. `import runtime` loads
this file, so it imports nothing that the interpreter has not loaded anyway.
"""

from __future__ import annotations

import sys

# Define the flag here: importing `typing` takes longer than all the rest of `import runtime`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

_PROTOCOL_OF_TORCH_FILES = 2
"""`torch.load` accepts a class that the user has allowed only under the name of its module."""

_DISCARDED = "types:SimpleNamespace"
"""Stands in for a class whose objects are thrown away by the object that holds them."""

_FORMER_MODULES: dict[str, dict[str, str]] = {
    "runtime.builder": {"JobBuilder": "runtime:JobBuilder"},
    "runtime.checkpoint.backends": {
        "LocalBackend": "runtime:LocalBackend",
        "S3Backend": "runtime:S3Backend",
        "StorageBackend": "runtime:StorageBackend",
    },
    "runtime.checkpoint.files": {"Files": _DISCARDED},
    "runtime.checkpoint.s3": {"Bucket": _DISCARDED, "_Client": _DISCARDED},
    "runtime.checkpoint.store": {
        "Address": "runtime.storage.store:StoreAddress",
        "Folder": _DISCARDED,
        "Stat": "runtime.storage.store:Stat",
    },
    "runtime.cluster.crew": {"WorkerBuilder": "runtime:WorkerBuilder"},
    "runtime.data.queue": {
        "DataQueue": "runtime:DataQueue",
        "QueueStatistics": "runtime.queues.messages:QueueStatistics",
        "_joined": "runtime.queues.queue:_join_queue",
    },
    "runtime.peer": {},
    "runtime.peer.actor": {"RoleActor": "runtime:RoleActor"},
    "runtime.peer.batch": {"Whole": "runtime:Whole"},
    "runtime.peer.group": {"RoleGroup": "runtime:RoleGroup"},
    "runtime.peer.outgoing": {"CallOptions": "runtime.calls.outgoing:CallOptions"},
}
"""The modules that are gone. Each has the names that are still used, and where those are now."""


def pickle_by_public_name[T](public_class: type[T]) -> type[T]:
    """Have a class that `runtime` or `runtime.dataflow` exports pickled under that name.

    Setting `__module__` would do that too, but `inspect.getsource` and `typing.get_type_hints`
    would then look into the wrong file. A user's subclass is pickled as usual.
    """
    public_name = public_class.__name__
    if public_name not in sys.modules["runtime"].__all__:
        public_name = f"dataflow.{public_name}"

    def reduce(value: Any, protocol: int) -> Any:
        reduced: Any = object.__reduce_ex__(value, protocol)
        if type(value) is not public_class or protocol <= _PROTOCOL_OF_TORCH_FILES:
            return reduced
        _, (_, *arguments), *state_and_items = reduced
        return _create, (public_name, *arguments), *state_and_items

    public_class.__reduce_ex__ = reduce  # type: ignore[assignment, method-assign]
    return public_class


def _create(public_name: str, *arguments: object) -> object:
    """Create an object of a public class without calling its constructor, as pickle does."""
    public_class: Any = sys.modules["runtime"]
    for part in public_name.split("."):
        public_class = getattr(public_class, part)
    return public_class.__new__(public_class, *arguments)


# Make pickles refer to the function as `runtime._create`, so that they still load if this file
# moves.
_create.__module__ = "runtime"


class FormerModuleImporter:
    """An import hook that makes the `_FORMER_MODULES`. It is asked after all others have failed."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return the spec of a former module, or None for any other name."""
        if name not in _FORMER_MODULES:
            return None
        from importlib.machinery import ModuleSpec

        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave it to Python to create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Fill a former module with what its names stand for now."""
        from pkgutil import resolve_name

        for name, new_place in _FORMER_MODULES[module.__name__].items():
            vars(module)[name] = resolve_name(new_place)


sys.meta_path.append(FormerModuleImporter())
