"""Exceptions across process borders.

An error travels as its type's name, its message and the traceback as text; beside them, if pickle is allowed, its
class (by reference), arguments and attributes. At the caller it becomes a `RemoteError` that is also an instance of
that class, so that `except KeyError` works over there. It is made without calling the class's constructor, whose
parameters nobody knows; the members of an exception group travel likewise.

Each part is pickled by itself, so that one that cannot be pickled, or not be rebuilt, costs no other. If it is the
class, the nearest of its bases that can takes its place. What the original has under a name that `RemoteError` uses
as well (`message`, `reason`, `rank` …) is what the caller sees there; its text always tells both.

Some types are never made again, since raised in the middle of
somebody's coroutine they would mean something else: what is no `Exception`, cancellation, the ends of iterators.

Errors of our own machinery (`own=True`: "no such method", "timed out") arrive as themselves.
"""

from __future__ import annotations

import concurrent.futures
import functools
import inspect
import os.path
import traceback
import types
from collections.abc import Sequence
from typing import Any

import runtime.errors
from runtime.errors import CallGroupError, MisuseError, RemoteError, RuntimeFault, WireError
from runtime.wire.frames import Buffer
from runtime.wire.values import RAISED, Encoded, decode, dump, encode, format_class_name

MAX_TEXT = 32 * 1024
"""Characters of a message or a traceback; of longer ones the middle is left out."""

_PACKAGE = os.path.dirname(runtime.errors.__file__) + os.sep
_NEVER = (
    StopIteration,
    StopAsyncIteration,
    concurrent.futures.CancelledError,
)
_REMOTE_FIELDS = ("type_name", "message", "remote_traceback", "peer", "role", "rank")
_REMOTE = "_remote_error"
"""Where an error that is also something else keeps these: they may be its own attributes, too."""
_C_FIELDS = (types.MemberDescriptorType, types.GetSetDescriptorType)


# sending


def encode_error(error: BaseException, *, own: bool = False, pickle: bool = True) -> Encoded:
    """Take an error apart. With `own` (ours only) it arrives as itself. Never raises."""
    if own and isinstance(error, RuntimeFault) and _own_class(type(error).__name__) is type(error):
        return _encode_state([True, type(error).__name__, list(error.args)], vars(error), pickle)
    if isinstance(error, RemoteError):
        name, message, *_ = _remote_fields(error)
    else:
        name, message = format_class_name(type(error)), _text(error)
    head = [False, _short(name), _short(message), _short(_traceback(error))]
    origin = origin_class(error)
    packed = None
    if pickle and origin is not None:
        try:
            packed = _original(error, origin)
        except RecursionError:  # groups in groups in groups …: from here on the words alone
            pass
    return encode([*head, packed], pickle=False)


def _original(error: BaseException, origin: type[Exception]) -> list[Any]:
    """Its classes, arguments, attributes, fields and members, each part packed by itself."""
    classes = list(filter(None, map(_packed, _candidates(origin))))
    if isinstance(error, ExceptionGroup):
        members = [_plain(encode_error(member)) for member in error.exceptions]
        args: tuple[Any, ...] = (error.message,)
    else:
        members, args = [], error.args
    attributes, fields = _attributes(error), _c_fields(origin, error)
    if isinstance(error, CallGroupError):
        attributes["partial"] = {}  # the results of the other members stay here
    return [
        classes,
        [_packed(arg) or _packed(f"<{format_class_name(type(arg))}>") for arg in args],
        {name: _packed(value) for name, value in attributes.items() if type(name) is str},
        {name: _packed(value) for name, value in fields.items()},
        members,
    ]


def _candidates(origin: type[Exception]) -> list[type]:
    """The class and its bases up to the first builtin one, which exists everywhere."""
    found: list[type] = []
    for kind in origin.__mro__:
        if issubclass(kind, Exception):
            found.append(kind)
            if kind.__module__ == "builtins":
                break
    return found


def _packed(value: Any) -> list[Any] | None:
    """A pickle in its own envelope, opened only where pickle is allowed; None if it cannot be pickled."""
    try:
        return _plain(dump(value))
    except RAISED:
        return None


def _plain(encoded: Encoded) -> list[Any]:
    return [encoded.body, [bytes(buffer) for buffer in encoded.buffers]]


def _encode_state(head: list[Any], state: dict[str, Any], pickle: bool) -> Encoded:
    for attempt in ([*head, state], [*head, {}], [*head[:2], [str(a) for a in head[2]], {}]):
        try:
            return encode(attempt, pickle=pickle)
        except MisuseError:
            continue  # an attribute that cannot travel: the words still can
    raise AssertionError("words can always be encoded")


def origin_class(error: BaseException) -> type[Exception] | None:
    """The class that `error` is to be an instance of at the caller; None if it is none that may be."""
    kind = type(error)
    if isinstance(error, RemoteError):
        kind = getattr(kind, "_origin", kind)
        if kind is RemoteError:
            return None
    if not issubclass(kind, Exception) or issubclass(kind, _NEVER):
        return None
    return kind


def _attributes(error: BaseException) -> dict[str, Any]:
    """Those of the original, without what makes it a `RemoteError`."""
    hidden = () if not isinstance(error, RemoteError) else (_REMOTE,)
    return {name: value for name, value in vars(error).items() if name not in hidden}


def _remote_fields(error: RemoteError) -> tuple[Any, ...]:
    found = vars(error).get(_REMOTE)
    return found or tuple(vars(error)[name] for name in _REMOTE_FIELDS)


def _c_fields(kind: type, error: BaseException) -> dict[str, Any]:
    """What builtin exceptions keep outside of `__dict__`: errno, filename, lineno …"""
    fields: dict[str, Any] = {}
    for base in kind.__mro__:
        if base in (Exception, BaseException, BaseExceptionGroup, object):
            continue
        for name, descriptor in vars(base).items():
            if isinstance(descriptor, _C_FIELDS) and not name.startswith("__"):
                value = getattr(error, name, None)
                if value is not None:
                    fields[name] = value
    return fields


def _traceback(error: BaseException) -> str:
    """As Python prints it, without our own frames at the top (those that called the handler)."""
    start = error.__traceback__
    while start is not None and start.tb_frame.f_code.co_filename.startswith(_PACKAGE):
        start = start.tb_next
    try:
        return "".join(traceback.format_exception(type(error), error, start or error.__traceback__))
    except Exception as failure:  # noqa: BLE001 - formatting runs users' __str__ and __repr__
        return f"(the traceback could not be printed: {type(failure).__name__})"


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception as failure:  # noqa: BLE001 - a user's __str__ may raise anything
        return f"(its __str__ raised {type(failure).__name__})"


def _short(text: str) -> str:
    if len(text) > MAX_TEXT:
        half = MAX_TEXT // 2
        text = f"{text[:half]}\n… {len(text) - 2 * half} characters left out …\n{text[-half:]}"
    return text.encode("utf-8", "backslashreplace").decode()


# receiving


def decode_error(
    body: Buffer,
    buffers: Sequence[Buffer] = (),
    *,
    peer: str = "",
    role: str = "",
    rank: int = -1,
    pickle: bool = True,
) -> Exception:
    """The error to raise at the caller. Raises `WireError` when the body is none of `encode_error`.

    Without `pickle` it is a plain `RemoteError`, unless it is one of our own.
    """
    value = decode(body, buffers, pickle=pickle)
    if type(value) is not list or not value:
        raise WireError("malformed error")
    if value[0] is True and len(value) == 4:
        return _restore_own(*value[1:])
    if value[0] is not False or len(value) != 5 or not {str}.issuperset(map(type, value[1:4])):
        raise WireError("malformed error")
    name, message, text, packed = value[1:]
    remote = (name, message, text, peer, role, rank)
    error = _rebuild(packed, remote) if pickle and packed is not None else None
    return RemoteError(*remote) if error is None else error


def summarize_remote_error(error: RemoteError) -> str:
    """Return the type and message of `error`, whatever attributes its original class shadows."""
    return RemoteError(*_remote_fields(error)).reason


def _own_class(name: object) -> type[RuntimeFault] | None:
    found = getattr(runtime.errors, name, None) if type(name) is str else None
    return found if isinstance(found, type) and issubclass(found, RuntimeFault) else None


def _restore_own(name: object, args: object, state: object) -> Exception:
    kind = _own_class(name)
    if kind is None or type(args) is not list or type(state) is not dict:
        raise WireError("malformed error")
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    vars(error).update({key: value for key, value in state.items() if type(key) is str})
    return error


def _rebuild(packed: Any, remote: tuple[Any, ...]) -> RemoteError | None:
    """None when not even a base of the class can be made again: a plain `RemoteError` does then."""
    try:
        classes, args, attributes, fields, members = packed
        at = dict(zip(("peer", "role", "rank"), remote[3:], strict=True))
        group = [decode_error(*member, **at) for member in members]
        state = (_opened_all(attributes), _opened_all(fields))
        given = _opened_all(dict(enumerate(args)))
        args = tuple(given.get(place, "<lost>") for place in range(len(args)))
    except (WireError, ValueError, TypeError, AttributeError, RecursionError):
        return None
    for reference in classes:
        try:
            kind = decode(*reference)
            if issubclass(kind, Exception) and not issubclass(kind, _NEVER):
                return _make(kind, remote, (*args, group) if group else args, *state)
        except Exception:  # noqa: BLE001 - runs users' classes; a base may do
            continue
    return None


def _opened_all(parts: dict[Any, Any]) -> dict[Any, Any]:
    """Without those that cannot be rebuilt here."""
    opened = {}
    for name, part in parts.items():
        try:
            if part is not None:
                opened[name] = decode(*part)
        except WireError:
            continue
    return opened


def _make(
    kind: type[Exception],
    remote: tuple[Any, ...],
    args: tuple[Any, ...],
    attributes: dict[str, Any],
    fields: dict[str, Any],
) -> RemoteError:
    """An instance of the class that is both. Also what its pickles call."""
    both = _both(kind)  # type: ignore[arg-type]  # classes do hash
    base: Any = both
    while not isinstance(vars(base).get("__new__"), types.BuiltinMethodType):
        base = base.__base__  # whatever a class adds in `__new__` came with the attributes
    error: RemoteError = vars(base)["__new__"](both, *args)
    for name, value in fields.items():
        try:
            setattr(error, name, value)
        except (AttributeError, TypeError):
            continue  # read-only
    vars(error).update(attributes)
    vars(error)[_REMOTE] = remote
    error.args = args
    return error


class _Fallback:
    """An attribute of `RemoteError`, for those who have no own one of that name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, error: RemoteError | None, owner: type) -> Any:
        return self if error is None else getattr(RemoteError(*_remote_fields(error)), self._name)


@functools.lru_cache(maxsize=512)
def _both(kind: type[Exception]) -> type[RemoteError]:
    """The class whose instances are `RemoteError` and `kind`. Raises TypeError where there can be none."""
    name = f"RemoteError[{kind.__qualname__}]"
    body = {
        "__module__": "runtime",
        "__qualname__": name,
        "_origin": kind,
        "__reduce__": _reduce,
        "__init__": _initialise,
        "__str__": _told,
    }
    for field in (*_REMOTE_FIELDS, "reason"):
        body[field] = inspect.getattr_static(kind, field, _Fallback(field))
    return type(name, (RemoteError, kind), body)


def _initialise(self: RemoteError, *args: Any, **kwargs: Any) -> None:
    """Takes anything and does nothing: `_make` fills the instance in."""


def _told(self: RemoteError) -> str:
    return str(RemoteError(*_remote_fields(self)))


def _reduce(self: RemoteError) -> tuple[Any, ...]:
    kind: type[Exception] = type(self)._origin  # type: ignore[attr-defined]
    return _make, (kind, _remote_fields(self), self.args, _attributes(self), _c_fields(kind, self))
