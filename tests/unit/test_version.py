"""The version is raised whenever the messages between processes change.

`protocol.txt` lists the messages of one version: each declared class with its tag, its fields and
its answer, and the classes that those contain. It cannot see a field whose meaning has changed.
"""

import ast
import importlib
import os
from pathlib import Path

import msgspec.inspect

from runtime.base.messages import Payload, Request, find_answer_type
from runtime.base.version import VERSION
from runtime.wire import frames

ROOT = Path(__file__).parents[2]
LISTING = Path(__file__).with_name("protocol.txt")

UNDECLARED = ["job/__init__.py", "plan/assignment.py", "plan/worker_spec.py", "wire/messages.py"]
"""The classes of these files travel too: as pickles, or as the records of a call."""

NOT_IMPORTED = {"integrations", "import-path", "startup-hook", "adapters", "lora"}
"""These need other libraries or another import path, but for their `messages.py`."""


def list_payload_classes():
    """Import the package, and return its subclasses of `Payload`, apart from base classes."""
    for path in (ROOT / "runtime").rglob("*.py"):
        parts = path.relative_to(ROOT).with_suffix("").parts
        is_importable = path.stem == "messages" or NOT_IMPORTED.isdisjoint(parts)
        if is_importable and path.stem not in ("__init__", "__main__"):
            importlib.import_module(".".join(parts))
    classes = [Payload]
    for cls in classes:
        classes += cls.__subclasses__()
    ours = {cls for cls in classes if cls.__module__.startswith("runtime.")}
    return {cls for cls in ours if not cls.__subclasses__()}


def describe_type(info, lines_by_class):
    """Return the short form of a type, and add a line for each class in it."""
    match info:
        case object(cls=cls, fields=fields):
            if cls not in lines_by_class:
                lines_by_class[cls] = ""  # A class may contain itself.
                lines_by_class[cls] = describe_class(info, fields, lines_by_class)
            return cls.__name__
        case object(cls=cls):
            return cls.__name__
        case object(values=values):
            return " | ".join(map(repr, values))
        case object(types=types):
            return " | ".join(sorted(describe_type(part, lines_by_class) for part in types))
        case object(key_type=key, value_type=value):
            parts = [key, value]
        case object(item_type=item):
            parts = [item]
        case _:
            parts = getattr(info, "item_types", [])
    name = type(info).__name__.removesuffix("Type").lower()
    if not parts:
        return name
    return f"{name}[{', '.join(describe_type(part, lines_by_class) for part in parts)}]"


def describe_class(info, fields, lines_by_class):
    """Write the line of one class."""
    typed_fields = [
        f"{field.encode_name}: {describe_type(field.type, lines_by_class)}" for field in fields
    ]
    line = f"{info.cls.__name__}({', '.join(typed_fields)})"
    if getattr(info, "tag", None):
        line += f" {info.tag_field}={info.tag}"
    if issubclass(info.cls, Request) and info.cls is not Request:
        answer = msgspec.inspect.type_info(find_answer_type(info.cls))
        line += f" -> {describe_type(answer, lines_by_class)}"
    return line


def describe_declared(classes):
    lines_by_class = {}
    for cls in classes:
        describe_type(msgspec.inspect.type_info(cls), lines_by_class)
    return set(lines_by_class.values())


def describe_undeclared(path):
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.ClassDef):
            fields = [line.target.id for line in node.body if isinstance(line, ast.AnnAssign)]
            if fields:
                yield f"{node.name}({', '.join(fields)})"


def list_protocol():
    lines = {f"frames {frames.VERSION}", *describe_declared(list_payload_classes())}
    for name in UNDECLARED:
        lines.update(describe_undeclared(ROOT / "runtime" / name))
    return sorted(lines)


def split_version(version):
    return [int(number) for number in version.split(".")]


class Stored(Payload):
    sizes: dict[str, list[int]]


class Get(Request[Stored | None], tag="get"):
    key: str


def test_a_message_is_listed_with_its_fields_and_its_answer():
    assert describe_declared([Get]) == {
        "Get(key: str) op=get -> Stored | none",
        "Stored(sizes: dict[str, list[int]])",
    }


def test_the_messages_are_those_of_this_version():
    listed_version, *listed = LISTING.read_text().splitlines()
    protocol = list_protocol()
    is_raised = split_version(VERSION) > split_version(listed_version)
    if is_raised and os.environ.get("REWRITE"):
        LISTING.write_text("\n".join([VERSION, *protocol]) + "\n")
        return
    rewrite = "run REWRITE=1 pytest tests/unit/test_version.py"
    assert listed_version == VERSION, rewrite
    assert protocol == listed, (
        f"messages have changed: raise runtime/base/version.py, and {rewrite}"
    )
