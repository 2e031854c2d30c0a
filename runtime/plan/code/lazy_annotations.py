"""Send the annotations of Python 3.14, which are evaluated only when they are read.

cloudpickle fails on a function whose annotations cannot be evaluated, and drops those of a class.
Here the sender evaluates them as far as it can, and the rest travels as `ForwardRef`.
"""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable
from types import FunctionType, SimpleNamespace
from typing import Any

from runtime.base.annotations import read_annotations

ARE_LAZY = sys.version_info >= (3, 14)

_CLASS_ATTRIBUTES_FOR_EVALUATION = (
    "__annotate_func__",
    "__annotations_cache__",
    "__classdictcell__",
)
_COPIED_FUNCTION_ATTRIBUTES = ("__module__", "__qualname__", "__doc__", "__kwdefaults__")

annotationlib: Any = importlib.import_module("annotationlib") if ARE_LAZY else None


def make_readable(function: FunctionType) -> FunctionType:
    """Return `function`, or a copy of it if reading its `__annotations__` raises."""
    try:
        _ = function.__annotations__
    except Exception:  # noqa: BLE001 - an annotation may be any expression
        return _copy_with_forward_references(function)
    return function


def _copy_with_forward_references(function: FunctionType) -> FunctionType:
    copy = FunctionType(
        function.__code__,
        function.__globals__,
        function.__name__,
        function.__defaults__,
        function.__closure__,
    )
    for name in _COPIED_FUNCTION_ATTRIBUTES:
        setattr(copy, name, getattr(function, name))
    vars(copy).update(vars(function))
    copy.__annotations__ = read_annotations(function)
    return copy


def evaluate_in_class_attributes(cls: type, attributes: dict[str, Any]) -> None:
    """Put the annotations of `cls` into its `attributes`, in place of what evaluates them."""
    if not ARE_LAZY:
        return
    for name in _CLASS_ATTRIBUTES_FOR_EVALUATION:
        attributes.pop(name, None)
    annotations = read_annotations(cls)
    if annotations:
        attributes["__annotations__"] = annotations


def add_annotate_function(slots: dict[str, Any]) -> None:
    """Give the `slots` of a pickled function the `__annotate__` that `functools.wraps` copies."""
    if ARE_LAZY and slots["__annotations__"]:
        slots["__annotate__"] = functools.partial(_format_annotations, slots["__annotations__"])


def is_annotate_function(value: Any) -> bool:
    """Return whether `value` is a function that Python has compiled to evaluate annotations.

    `functools.update_wrapper` puts one into the wrapper. A method's refers to its whole class.
    """
    return ARE_LAZY and type(value) is FunctionType and value.__code__.co_name == "__annotate__"


def reduce_annotate_function(annotate: Callable[[int], dict[str, Any]]) -> tuple[Any, ...]:
    """Reduce such a function to one that returns the annotations as they are now."""
    owner: Any = SimpleNamespace(__annotate__=annotate)
    annotations = read_annotations(owner)
    return functools.partial, (_format_annotations, annotations)


def _format_annotations(annotations: dict[str, Any], wanted_format: int) -> Any:
    if wanted_format == annotationlib.Format.STRING:
        return annotationlib.annotations_to_string(annotations)
    return dict(annotations)


def reduce_forward_reference(reference: Any) -> tuple[Any, ...]:
    """Reduce a `ForwardRef` without the globals of its module, all of which it refers to."""
    make = functools.partial(
        annotationlib.ForwardRef,
        module=reference.__forward_module__,
        is_class=reference.__forward_is_class__,
    )
    return make, (reference.evaluate(format=annotationlib.Format.STRING),)
