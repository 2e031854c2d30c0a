"""The version is raised whenever the messages between processes change.

`protocol.txt` lists the messages of one version, as far as the source shows them: the keys of the
dicts that name an operation or an event, and the fields of the classes that travel. It cannot see
a field whose meaning has changed, or the keys of an answer.
"""

import ast
import os
from collections.abc import Iterator
from pathlib import Path

from runtime.base.version import VERSION
from runtime.wire import frames

PACKAGE = Path(__file__).parents[2] / "runtime"
LISTING = Path(__file__).with_name("protocol.txt")

NAMING_KEYS = {"op", "event", "kind"}
"""A dict is a message if one of these says which."""
SENDERS = {"ask", "tell", "order"}
"""These take a message's name, and its fields as keywords."""
TRAVELLING = {
    "control/membership/state.py",
    "agent/handshake.py",
    "agent/applicants.py",
    "plan/assignment.py",
    "plan/plan.py",
    "job.py",
    "wire/messages.py",
}
"""The classes of these files travel. Elsewhere those do that have an `op`."""
WITHOUT_MESSAGES = {"checkpoint/commands.py"}
"""Its dicts with a `kind` are the rows of `ckpt ls`."""


def read_text(node: ast.AST | None) -> str | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return None


def list_messages(source: str, *, classes_travel: bool = False) -> Iterator[str]:
    """Yield a line for each message that `source` makes or declares."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Dict):
            values = dict(zip(map(read_text, node.keys), map(read_text, node.values), strict=True))
            for key in NAMING_KEYS:
                if values.get(key):
                    fields = sorted(name for name in values if name and name != key)
                    yield f"{key} {values[key]}({', '.join(fields)})"
        elif isinstance(node, ast.Call) and node.args and node.keywords:
            function = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
            name = read_text(node.args[0])
            if function in SENDERS and name and len(node.args) == 1:
                fields = sorted(keyword.arg for keyword in node.keywords if keyword.arg)
                yield f"op {name}({', '.join(fields)})"
        elif isinstance(node, ast.ClassDef):
            declared = [line for line in node.body if isinstance(line, ast.AnnAssign)]
            fields = [ast.unparse(line.target) for line in declared]
            if "op" in fields or (classes_travel and fields):
                yield f"class {node.name}({', '.join(fields)})"


def list_protocol() -> list[str]:
    lines = {f"frames {frames.VERSION}"}
    for path in PACKAGE.rglob("*.py"):
        name = path.relative_to(PACKAGE).as_posix()
        if name not in WITHOUT_MESSAGES:
            lines.update(list_messages(path.read_text(), classes_travel=name in TRAVELLING))
    return sorted(lines)


def split_version(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]


def test_each_way_to_write_a_message_is_seen() -> None:
    source = """
send({"op": "put", "value": 1, **more})
host.tell("leave", reason=why)
class Reserve:
    op: ClassVar[str] = "reserve"
    name: str
settings = {"colour": "red"}
"""
    expected = {"op put(value)", "op leave(reason)", "class Reserve(op, name)"}
    assert set(list_messages(source)) == expected
    assert [name for name in TRAVELLING if not (PACKAGE / name).exists()] == []


def test_the_messages_are_those_of_this_version() -> None:
    listed_version, *listed = LISTING.read_text().splitlines()
    protocol = list_protocol()
    is_raised = split_version(VERSION) > split_version(listed_version)
    if is_raised and os.environ.get("REWRITE"):
        LISTING.write_text("\n".join([VERSION, *protocol]) + "\n")
        return
    rewrite = "run REWRITE=1 pytest tests/unit/test_version.py"
    assert listed_version == VERSION, rewrite
    assert protocol == listed, (
        f"messages have changed: raise runtime/base/version.py, then {rewrite}"
    )
