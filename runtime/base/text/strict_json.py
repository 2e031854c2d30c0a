"""Write JSON that every parser accepts, whatever numbers and texts the user has given."""

from __future__ import annotations

import json
import math
from typing import Any

from runtime.base.messages import encode


def dumps(value: object) -> str:
    r"""Return plain data or a message as one line of JSON.

    NaN and infinity become null. A lone surrogate, which stands for an undecodable byte of a file
    name, is spelled out as the text "\udc80".
    """
    return json.dumps(_make_strict(encode(value)), allow_nan=False)


def _make_strict(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {_make_strict(key): _make_strict(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_make_strict(item) for item in value]
    return value
