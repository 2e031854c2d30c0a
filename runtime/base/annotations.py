"""Read signatures and annotations, also those that cannot be evaluated.

From Python 3.14 on, an annotation is evaluated when it is first read. So it may name what is
imported only for type checkers, and `inspect.signature` then raises `NameError`. Here such an
annotation becomes a `ForwardRef`.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

_LENIENT_SIGNATURE_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    import annotationlib

    _LENIENT_SIGNATURE_OPTIONS["annotation_format"] = annotationlib.Format.FORWARDREF


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of `function`. Raises what `inspect.signature` does if it has none."""
    return inspect.signature(function, **_LENIENT_SIGNATURE_OPTIONS)  # noqa: TID251


def read_annotations(definition: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function, or those in the body of a class."""
    if sys.version_info >= (3, 14):
        return annotationlib.get_annotations(definition, format=annotationlib.Format.FORWARDREF)
    else:
        return inspect.get_annotations(definition)  # noqa: TID251
