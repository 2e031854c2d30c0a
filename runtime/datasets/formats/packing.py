"""Store the rows of tables as MessagePack, with extensions for the other values of pyarrow.

Pickle would be shorter, but whoever can write to a shared cache could then run code.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import msgspec
import numpy as np

_MSGPACK_EXTENSION_TYPE = 1


def make_packer() -> Callable[[Any], bytes]:
    """Return a function that packs a value. That raises `TypeError` for an unknown type."""
    packer = msgpack.Packer(default=_pack_extension, strict_types=True)
    pack: Callable[[Any], bytes] = packer.pack
    return pack


def _pack_extension(value: Any) -> Any:
    # Older versions of pyarrow return float16 values as numpy scalars.
    if isinstance(value, np.generic):
        return value.item()
    fields = msgpack.packb(_decompose_value(value), default=_pack_extension, strict_types=True)
    return msgpack.ExtType(_MSGPACK_EXTENSION_TYPE, fields)


def _decompose_value(value: Any) -> list[Any]:
    """Return the name of a value's kind, followed by the arguments that build it again."""
    if isinstance(value, tuple):
        return ["tuple", list(value)]
    if isinstance(value, datetime):
        kind = "datetime" if type(value) is datetime else "pandas.Timestamp"
        # zoneinfo calls the name of a zone `key`, and pytz calls it `zone`.
        zone = getattr(value.tzinfo, "key", None) or getattr(value.tzinfo, "zone", None)
        return [kind, value.isoformat(), zone]
    if isinstance(value, date | time):
        return [type(value).__name__, value.isoformat()]
    if type(value) is timedelta:
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, timedelta):
        return ["pandas.Timedelta", value.value]  # type: ignore[attr-defined]
    if isinstance(value, Decimal | UUID):
        return [type(value).__name__, str(value)]
    raise TypeError(f"has a value of the type {type(value).__name__}, which cannot be stored")


def _build_datetime(text: str, zone: str | None) -> datetime:
    moment = datetime.fromisoformat(text)
    return moment.astimezone(ZoneInfo(zone)) if zone else moment


def _build_timestamp(text: str, zone: str | None) -> Any:
    moment = import_module("pandas").Timestamp(text).as_unit("ns")
    return moment.tz_convert(zone) if zone else moment


_CONSTRUCTORS_BY_TYPE_NAME: dict[str, Callable[..., Any]] = {
    "tuple": tuple,
    "datetime": _build_datetime,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": timedelta,
    "Decimal": Decimal,
    "UUID": UUID,
    "pandas.Timestamp": _build_timestamp,
    "pandas.Timedelta": lambda nanoseconds: import_module("pandas").Timedelta(nanoseconds),
}


def _unpack_extension(code: int, fields: memoryview) -> Any:
    kind, *arguments = unpack(bytes(fields))
    return _CONSTRUCTORS_BY_TYPE_NAME[kind](*arguments)


# Decode with msgspec. msgpack interns the keys of dicts, which Python 3.12 never frees.
unpack: Callable[[bytes], Any] = msgspec.msgpack.Decoder(ext_hook=_unpack_extension).decode
"""Returns the value that was packed."""
