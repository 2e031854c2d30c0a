"""Let a package export names whose modules are imported only when the name is first used."""

from __future__ import annotations

import sys
from importlib import import_module

# Importing `typing` takes longer than all the rest of `import runtime`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class LazyExports:
    """The public names of the module `owner`, listed by the module that each comes from.

    The owner takes `find` as its `__getattr__` and `list_names` as its `__dir__`. It repeats the
    names as imports below `TYPE_CHECKING`, where type checkers and editors see them. It hides
    `__getattr__` from them, since they would otherwise accept every misspelled name.
    `submodules` become attributes of the owner without an `import` statement of their own.
    """

    def __init__(
        self,
        owner: str,
        names_by_module: Mapping[str, Sequence[str]],
        submodules: Sequence[str] = (),
    ) -> None:
        self._owner = owner
        self._submodules = submodules
        self.module_by_name: dict[str, str] = {}
        for module, names in names_by_module.items():
            for name in names:
                self.module_by_name[name] = module
        self.names = sorted(self.module_by_name)

    def find(self, name: str) -> object:
        """Import and return the exported `name`. Raise `AttributeError` for any other."""
        if name in self._submodules:
            return import_module(f"{self._owner}.{name}")
        module = self.module_by_name.get(name)
        if module is None:
            raise AttributeError(f"module {self._owner!r} has no attribute {name!r}")
        value = getattr(import_module(module), name)
        # From now on Python finds the name without asking here.
        setattr(sys.modules[self._owner], name, value)
        return value

    def list_names(self) -> list[str]:
        """List the owner's attributes, with the exports that are not imported yet."""
        return sorted({*vars(sys.modules[self._owner]), *self.names})
