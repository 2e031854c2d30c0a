"""Generate the reference in `docs/api/` from the source. Run `python -m docs.reference`.

A page lists its names in tables, one row for each. This fills in the rows' summaries, and writes
the names' signatures and docstrings below the page's `MARKER`.
"""

import argparse
import ast
import dataclasses
import json
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from docs.definitions import ROOT, Definition, Function, find_definition
from runtime import cli
from runtime.config import Config
from runtime.launcher.command_line.help import format_full_help

PAGES = sorted(ROOT.glob("docs/api/*.md"))
MARKER = "<!-- `python -m docs.reference` generates the rest of this page from the source. -->"
ROW = re.compile(r"(?m)^\| \[[^\]]*\]\(#(runtime\.[\w.]+)\).*$")

MAX_SUMMARY_LENGTH = 100  # Of a longer first paragraph, only the first sentence is taken.
MAX_SIGNATURE_LENGTH = 88
SECTION = re.compile(r"(?m)^(Args|Raises):\n((?: {4}.*\n?)+)")
SHOWN_DECORATORS = ("asynccontextmanager", "classmethod", "contextmanager", "staticmethod")

# Users get these objects from the runtime, and never construct them.
WITHOUT_CONSTRUCTOR = {
    "CallStream",
    "Dispatcher",
    "Future",
    "FutureSequence",
    "Leased",
    "MultiWorkerFuture",
    "RoleActor",
    "Run",
    "SaveHandle",
    "Stream",
    "TaskContext",
    "UserRpcProxy",
    "Worker",
}
# Only the runtime, an event loop or another library calls these methods.
FUTURE_INTERNALS = "take_error|close|send|settle|set_running_or_notify_cancel|throw"
HIDDEN_MEMBERS_BY_CLASS = {
    "CallGroupError": "derive",
    "CoordinatorService": "serve|spawn",
    "DeepSpeedState": ".*",
    "Future": FUTURE_INTERNALS,
    "FutureSequence": FUTURE_INTERNALS,
    "MegatronModelState": ".*",
    "MegatronOptimizerState": ".*",
    "MegatronRandomState": ".*",
    "MultiWorkerFuture": FUTURE_INTERNALS,
    "RuntimeCheckpointIO": ".*",
}
# These stand on the page for other systems, so that nobody takes them for the way to save a model.
METHODS_FOR_BYTES = (
    "save_sync",
    "load",
    "load_sync",
    "load_latest",
    "load_latest_sync",
    "load_checkpoint",
)
# These settings act only if the user sets them, so the value in the source is no default.
UNSET_BY_DEFAULT = ("interval_steps",)


def generate_page(page: Path) -> str:
    """Return the text that a page must have, given its rows and the source."""
    head = page.read_text().partition(MARKER)[0].rstrip()
    if page.name == "options.md":
        blocks = list(format_commands())
    elif page.name == "settings.md":
        blocks = list(format_settings())
    else:
        blocks = [block for path in ROW.findall(head) for block in format_entry(path)]
    if page.name == "other-systems.md":
        blocks += format_methods_for_bytes()
    head = ROW.sub(lambda row: format_row(row[1]), head)
    if not blocks:
        return f"{head}\n"
    return "\n\n".join([head, MARKER, *blocks]) + "\n"


# -- names ---------------------------------------------------------------------------------------


def format_row(path: str) -> str:
    name = path.rpartition(".")[2]
    docstring = describe_name(name, find_definition(path))
    summary = join_lines(docstring.split("\n\n")[0])
    if len(summary) > MAX_SUMMARY_LENGTH:
        summary = re.split(r"(?<=\.) ", summary)[0]
    return f"| [`{name}`](#{path}) | {summary} |"


def describe_name(name: str, definition: Definition) -> str:
    if definition.name != name and not definition.is_instance:
        return f"Another name for `{definition.name}`."
    assert definition.docstring, f"{name} needs a docstring"
    return definition.docstring


def format_entry(path: str) -> Iterator[str]:
    """Yield the Markdown blocks that describe a name and its members."""
    name = path.rpartition(".")[2]
    definition = find_definition(path)
    is_alias = definition.name != name and not definition.is_instance
    yield f'<a id="{path}"></a>'
    yield f"## `{name}`"
    if definition.name == name:
        yield from format_signature(definition)
    yield format_docstring(describe_name(name, definition))
    source_link = f"[Source](../../{definition.file.relative_to(ROOT)})"
    if is_alias:
        yield source_link
        return

    # Link to a base class that has its own entry, so that each member is printed only once.
    members = list_shown_members(definition)
    for base in definition.find_bases():
        base_link = collect_entry_links().get(base.node)
        base_members = {(each.name, each.docstring) for each in list_shown_members(base)}
        own_members = [each for each in members if (each.name, each.docstring) not in base_members]
        if base_link and len(own_members) < len(members):
            yield f"It inherits the methods and attributes of {base_link}."
            members = own_members
    yield source_link

    for member in members:
        is_for_bytes = name == "CheckpointManager" and member.name in METHODS_FOR_BYTES
        if not is_for_bytes:
            yield from format_member(path, member)


@cache
def collect_entry_links() -> dict[ast.stmt, str]:
    """Return a Markdown link to each definition that has an entry under its own name."""
    links = {}
    for page in PAGES:
        for path in ROW.findall(page.read_text()):
            definition = find_definition(path)
            if definition.name == path.rpartition(".")[2]:
                links[definition.node] = f"[`{definition.name}`]({page.name}#{path})"
    return links


def format_member(class_path: str, member: Definition) -> Iterator[str]:
    class_name = class_path.rpartition(".")[2]
    yield f'<a id="{class_path}.{member.name}"></a>'
    yield f"### `{class_name}.{member.name}`"
    yield from format_signature(member)
    yield format_docstring(member.docstring)


def format_methods_for_bytes() -> Iterator[str]:
    path = "runtime.CheckpointManager"
    members = find_definition(path).find_members()
    yield "## Methods for bytes"
    yield (
        f"These methods of [`CheckpointManager`](checkpoint.md#{path}) store data that you have "
        "serialized yourself. Its `save_async` takes bytes too."
    )
    for name in METHODS_FOR_BYTES:
        yield from format_member(path, members[name])


def list_shown_members(definition: Definition) -> list[Definition]:
    hidden = HIDDEN_MEMBERS_BY_CLASS.get(definition.name, "")
    if definition.file.name == "errors.py":
        hidden += "|reason"  # All errors have it, and their base class says so.
    return [
        member
        for name, member in definition.find_members().items()
        if member.docstring and not name.startswith("_") and not re.fullmatch(hidden, name)
    ]


def format_docstring(docstring: str) -> str:
    """Turn a docstring's sections `Args:` and `Raises:` into lists. The rest is Markdown."""

    def format_section(section: re.Match[str]) -> str:
        items = re.sub(r"(?m)^ {4}([\w*]+):", r"- `\1`:", section[2])
        items = re.sub(r"(?m)^ {8}", "  ", items)
        return f"**{section[1]}:**\n\n{items}"

    return SECTION.sub(format_section, docstring)


def join_lines(text: str) -> str:
    return " ".join(text.split())


# -- signatures ----------------------------------------------------------------------------------


def format_signature(definition: Definition) -> Iterator[str]:
    """Yield a block of code with the definition's signature, if users need one."""
    node = definition.node
    if isinstance(node, ast.ClassDef):
        code = format_constructor(definition)
    elif isinstance(node, Function):
        code = format_function(definition)
    else:
        code = format_field(definition)
    if code:
        # The manual's tests run the blocks that are marked `python`.
        yield f"```py\n{code}\n```"


def format_constructor(definition: Definition) -> str:
    if definition.name in WITHOUT_CONSTRUCTOR:
        return ""
    members = definition.find_members()
    if definition.file.name == "errors.py" and "reason" in members:
        bases = ", ".join(map(ast.unparse, definition.node.bases))
        return f"class {definition.name}({bases})"
    if "__init__" in members:
        return wrap_call(definition.name, list_parameters(members["__init__"])[1:])
    fields = [
        format_field(member)
        for name, member in members.items()
        if isinstance(member.node, ast.AnnAssign) and not name.startswith("_")
    ]
    return wrap_call(definition.name, fields) if fields else ""


def format_function(definition: Definition) -> str:
    node = definition.node
    decorators = [ast.unparse(decorator) for decorator in node.decorator_list]
    result = format_code(node.returns) if node.returns else ""
    if "property" in decorators or "cached_property" in decorators:
        return f"{node.name}: {result}"

    parameters = list_parameters(definition)
    if parameters[:1] in (["self"], ["cls"]):
        del parameters[0]
    if parameters[:1] == ["/"]:
        del parameters[0]
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    lines = [f"@{decorator}" for decorator in decorators if decorator in SHOWN_DECORATORS]
    lines.append(wrap_call(f"{keyword} {node.name}", parameters, result and f" -> {result}"))
    return "\n".join(lines)


def format_field(definition: Definition) -> str:
    node = definition.node
    if not isinstance(node, ast.AnnAssign):
        return ""
    default = node.value
    if isinstance(default, ast.Call) and ast.unparse(default.func).endswith("field"):
        options = {keyword.arg: keyword.value for keyword in default.keywords}
        factory = options.get("default_factory")
        if isinstance(factory, ast.Lambda):
            default = factory.body
        else:
            default = ast.Call(factory, [], []) if factory else options.get("default")
    return format_parameter(definition, ast.arg(definition.name, node.annotation), default)


def list_parameters(function: Definition) -> list[str]:
    arguments = function.node.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    parameters = [
        format_parameter(function, argument, default)
        for argument, default in zip(positional, defaults, strict=True)
    ]
    if arguments.posonlyargs:
        parameters.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        parameters.append(f"*{format_code(arguments.vararg)}")
    elif arguments.kwonlyargs:
        parameters.append("*")
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(format_parameter(function, argument, default))
    if arguments.kwarg:
        parameters.append(f"**{format_code(arguments.kwarg)}")
    return parameters


def format_parameter(owner: Definition, argument: ast.arg, default: ast.expr | None) -> str:
    if default is None:
        return format_code(argument)
    return f"{format_code(argument)} = {format_code(owner.resolve_constant(default))}"


def format_code(node: ast.AST) -> str:
    return ast.unparse(node).replace("'", '"')


def wrap_call(start: str, parameters: list[str], end: str = "") -> str:
    line = f"{start}({', '.join(parameters)}){end}"
    if len(line) <= MAX_SIGNATURE_LENGTH:
        return line
    return "\n".join([f"{start}(", *(f"    {each}," for each in parameters), f"){end}"])


# -- settings and commands -----------------------------------------------------------------------


def format_settings() -> Iterator[str]:
    """Yield a heading, a sentence and a table for each section of `runtime.toml`."""
    for section in dataclasses.fields(Config):
        if section.name in ("log", "source"):
            continue
        defaults = section.default_factory()
        definition = find_definition(f"runtime.config.{type(defaults).__name__}")
        members = definition.find_members()
        rows = ["| key and default | meaning |", "| --- | --- |"]
        for field in dataclasses.fields(defaults):
            if field.repr:
                key = format_key_and_default(field.name, getattr(defaults, field.name))
                meaning = join_lines(members[field.name].docstring)
                rows.append(f"| {key} | {meaning} |")
        yield f"## `[{section.name}]`"
        yield definition.docstring
        yield "\n".join(rows)


def format_key_and_default(key: str, default: object) -> str:
    if key in UNSET_BY_DEFAULT:
        return f"`{key}`, unset"
    return f"`{key} = {json.dumps(default)}`"


def format_commands() -> Iterator[str]:
    """Yield the help of all commands. argparse's own layout depends on the version of Python."""
    yield "## peer-runtime launch"
    yield f"```text\n{format_full_help('peer-runtime launch', 90)}```"
    for command, parser in walk_commands("peer-runtime", cli._build_parser()):
        if not parser.description:
            continue  # `launch` has a parser of its own, and `ckpt` only has subcommands.
        yield f"## {command}"
        description = f"{parser.description.removesuffix('.')}. {parser.epilog or ''}".strip()
        yield description[0].upper() + description[1:]
        rows = [format_option(action) for action in parser._actions if is_listed(action)]
        if rows:
            yield "\n".join(["| argument | meaning |", "| --- | --- |", *rows])


def walk_commands(
    command: str, parser: argparse.ArgumentParser
) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield f"{command} {name}", subparser
                yield from walk_commands(f"{command} {name}", subparser)


def is_listed(action: argparse.Action) -> bool:
    return action.dest != "help" and action.help != argparse.SUPPRESS


def format_option(action: argparse.Action) -> str:
    value = action.metavar or "|".join(action.choices or [action.dest.upper()])
    usage = ", ".join(action.option_strings)
    if action.nargs != 0:
        usage = f"{usage} {value}".strip()
    # A bar would end the table's cell, even in backticks.
    usage = f"`{usage}`".replace("|", "` or `")
    meaning = (action.help or "").replace("%%", "%").replace("*", r"\*")
    return f"| {usage} | {meaning} |"


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(generate_page(page))
