"""Add fields to a named tuple without making the tuple longer, as `os.stat_result` does."""

from __future__ import annotations

from inspect import Parameter, Signature
from typing import Any, Self

from runtime.base.annotations import read_signature


class ExtendedTuple:
    """A mixin whose subclass adds fields to a named tuple, as annotated attributes with defaults.

    The added fields are given by keyword and read by name. `_replace`, `repr` and pickle include
    them. Unpacking, indexing, comparing, `_fields` and `_asdict` do not, so programs that use those
    keep working.
    """

    def __init_subclass__(cls) -> None:
        """Have `help` and `inspect.signature` show the fields, and not `*items, **fields`."""
        named_tuple = next(base for base in cls.__mro__ if "_fields" in vars(base))
        parameters = list(read_signature(named_tuple).parameters.values())
        for name in cls._list_added_fields():
            parameters.append(Parameter(name, Parameter.KEYWORD_ONLY, default=getattr(cls, name)))
        cls.__signature__ = Signature(parameters)  # type: ignore[attr-defined]

    def __new__(cls, *items: Any, **fields: Any) -> Self:
        added = {name: fields.pop(name) for name in cls._list_added_fields() if name in fields}
        instance = super().__new__(cls, *items, **fields)
        vars(instance).update(added)
        return instance

    @classmethod
    def _list_added_fields(cls) -> list[str]:
        names: list[str] = []
        for base in reversed(cls.__mro__):
            if issubclass(base, ExtendedTuple):
                names += base.__annotations__
        return names

    def _as_full_dict(self) -> dict[str, Any]:
        """Return the tuple's items and the added fields, by name."""
        added = {name: getattr(self, name) for name in self._list_added_fields()}
        return {**self._asdict(), **added}  # type: ignore[attr-defined]

    def _replace(self, **fields: Any) -> Self:
        added = {name: fields.pop(name) for name in self._list_added_fields() if name in fields}
        copy: Self = super()._replace(**fields)  # type: ignore[misc]
        vars(copy).update(vars(self) | added)
        return copy

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self._as_full_dict().items())
        return f"{type(self).__name__}({fields})"
