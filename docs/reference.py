"""Generate the reference in `docs/api/` from the source. Run `python -m docs.reference`.

A page lists its names in tables, one row for each, and their members in a comment. This fills in
the rows' summaries, and writes the signatures and docstrings below the page's `MARKER`.

Every member that a page names is promised to users, so only the listed members get an entry.
`__init__` stands for the signature of a class. `MEMBERS_WITHOUT_ENTRY` has the promised members
that a page names only in a signature or in a docstring.
"""

import argparse
import ast
import dataclasses
import json
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import runtime
from docs.definitions import ROOT, Definition, Function, find_definition
from runtime import cli
from runtime.config import Config
from runtime.launcher.command_line.flags import FLAGS_BY_SECTION
from runtime.launcher.command_line.help import format_full_help

PAGES = sorted(ROOT.glob("docs/api/*.md"))
MARKER = "<!-- `python -m docs.reference` generates the rest of this page from the source. -->"
ROW = re.compile(r"(?m)^\| \[[^\]]*\]\(#(runtime\.[\w.]+)\).*$")
MEMBER_LIST = re.compile(r"(?m)^(runtime\.[\w.]+): (.*)$")

MAX_SUMMARY_LENGTH = 100  # Of a longer first paragraph, only the first sentence is taken.
MAX_SIGNATURE_LENGTH = 88
MIN_SHARING_COMMANDS = 3  # An argument that so many commands take is described only once.
SECTION = re.compile(r"(?m)^(Args|Raises):\n((?: {4}.*\n?)+)")
BARE_CALL = r"def \w+\(\) -> (None|Self|bool|int)"  # The heading and docstring say all of this.
SHOWN_DECORATORS = ("asynccontextmanager", "classmethod", "contextmanager", "staticmethod")

# These settings act only if the user sets them, so the value in the source is no default.
UNSET_BY_DEFAULT = ("interval_steps",)

MEMBERS_WITHOUT_ENTRY = {
    "CallStream": "aclose close",
    "CheckpointManager": "list_checkpoints_sync load_latest_sync load_sync verify_sync wait_async",
    "ConsistentHash": "add_node from_json get_node_for_shard nodes remove_node to_json",
    "DataQueue": "close_async get_async name qsize_async statistics_async",
    "DatasetRegistry": "current_epoch remove_worker",
    "Dispatcher": "cleanup services submit tasks",
    "Future": "cancelled done exception set_exception set_result",
    "JobBuilder": "actor as_data_stream critic reference reward rollout",
    "Leased": "ack_async nack_async",
    "LocalEnvironment": "from_batch",
    "RoleGroup": "wait_ready_async",
    "RoleSpec": "memory_limit nnodes nproc_per_node per_group ready_timeout sub_stage",
    "RandomState": "load_state_dict state_dict",
    "Run": "logs_async restart_async results_async status_async stop_async wait_async",
    "ShardIterator": "close epoch load_state_dict reset state_dict",
    "ShardedDataset": "batch filter load_state_dict map prefetch set_epoch",
    "Stream": "filter flat_map map sink",
    "TaskContext": "key wait_for_calls",
    "WorkerGroup": "run_all_workers_multiple_data_async run_all_workers_single_data_async "
    "run_rank_0_async run_single_worker_single_data_async",
    "WorkerStatus": "metrics state",
    "kv": "delete_async get_async get_entry_async put_async watch_async",
}


def generate_page(page: Path) -> str:
    """Return the text that a page must have, given its rows and the source."""
    head = page.read_text().partition(MARKER)[0].rstrip()
    if page.name == "options.md":
        blocks = list(format_commands())
    elif page.name == "settings.md":
        blocks = list(format_settings())
    else:
        blocks = list(format_entries(head))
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
    links = [f"[`{each.rpartition('.')[2]}`](#{each})" for each in list_forms(path)]
    return f"| {', '.join(links)} | {summary} |"


def list_forms(path: str) -> list[str]:
    """Return a row's name, and its public async form if it has one, which shares the row."""
    async_path = f"{path}_async"
    has_async_form = async_path.removeprefix("runtime.") in runtime.__all__
    return [path, async_path] if has_async_form else [path]


def list_entries(text: str) -> list[str]:
    """Return the names that get an entry from the rows in `text`."""
    return [form for path in ROW.findall(text) for form in list_forms(path)]


def describe_name(name: str, definition: Definition) -> str:
    if definition.name != name and not definition.is_instance:
        return f"Another name for `{definition.name}`."
    assert definition.docstring, f"{name} needs a docstring"
    return definition.docstring


def read_member_lists(head: str) -> dict[str, list[str]]:
    return {path: names.split() for path, names in MEMBER_LIST.findall(head)}


def format_entries(head: str) -> Iterator[str]:
    """Yield the entries of a page's rows, and then the members of classes of other pages."""
    member_lists = read_member_lists(head)
    for path in list_entries(head):
        yield from format_entry(path, member_lists.pop(path, []))
    for path, member_names in member_lists.items():
        definition = find_definition(path)
        yield f"## More of `{definition.name}`"
        yield f"These members of {collect_entry_links()[definition.node]} serve ported programs."
        yield from format_members(path, member_names)


def format_entry(path: str, member_names: list[str]) -> Iterator[str]:
    """Yield the Markdown blocks that describe a name and these of its members."""
    name = path.rpartition(".")[2]
    definition = find_definition(path)
    is_alias = definition.name != name and not definition.is_instance
    yield f'<a id="{path}"></a>'
    yield f"## `{name}`"
    has_signature = "__init__" in member_names or not isinstance(definition.node, ast.ClassDef)
    if definition.name == name and has_signature:
        yield from format_signature(definition, find_sync_form(path))
    yield format_docstring(describe_name(name, definition))
    source_link = f"[Source](../../{definition.file.relative_to(ROOT)})"
    if is_alias:
        yield source_link
        return

    # Link to a base class that has its own entry, so that each member is printed only once.
    for base in definition.find_bases():
        if base.node in collect_classes_with_members():
            base_link = collect_entry_links()[base.node]
            yield f"`{name}` inherits the methods and attributes of {base_link}."
    yield source_link
    yield from format_members(path, member_names)


@cache
def collect_classes_with_members() -> set[ast.stmt]:
    """Return the classes of which some page shows more than the signature."""
    return {
        find_definition(path).node
        for page in PAGES
        for path, names in read_member_lists(page.read_text()).items()
        if names != ["__init__"]
    }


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


def format_members(class_path: str, names: list[str]) -> Iterator[str]:
    class_name = class_path.rpartition(".")[2]
    members = find_definition(class_path).find_members()
    for name in names:
        if name == "__init__":
            continue
        member = members[name]
        assert member.docstring, f"{class_name}.{name} needs a docstring"
        yield f'<a id="{class_path}.{name}"></a>'
        is_method = isinstance(member.node, Function)
        is_in_class_signature = not is_method and "__init__" in names and "__init__" not in members
        is_bare_call = is_method and re.fullmatch(BARE_CALL, format_function(member, None))
        yield f"### `{class_name}.{name}{'()' if is_bare_call else ''}`"
        if not is_in_class_signature and not is_bare_call:
            sync_name = name.removesuffix("_async")
            has_sync_form = sync_name != name and sync_name in names
            yield from format_signature(member, members[sync_name] if has_sync_form else None)
        yield format_docstring(member.docstring)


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


def find_sync_form(path: str) -> Definition | None:
    """Return the definition of `x` if `path` names the function `x_async`."""
    sync_path = path.removesuffix("_async")
    return find_definition(sync_path) if sync_path != path else None


def format_signature(definition: Definition, sync_form: Definition | None) -> Iterator[str]:
    """Yield a block of code with the definition's signature, if users need one."""
    node = definition.node
    if isinstance(node, ast.ClassDef):
        code = format_constructor(definition)
    elif isinstance(node, Function):
        code = format_function(definition, sync_form)
    else:
        code = format_field(definition)
    if code:
        # The manual's tests run the blocks that are marked `python`.
        yield f"```py\n{code}\n```"


def format_constructor(definition: Definition) -> str:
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


def format_function(definition: Definition, sync_form: Definition | None) -> str:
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
    comment = ""
    if (
        len(parameters) > 1
        and sync_form
        and list_parameters(sync_form) == list_parameters(definition)
    ):
        parameters = ["..."]
        comment = f"  # {sync_form.name}'s arguments"
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    lines = [f"@{decorator}" for decorator in decorators if decorator in SHOWN_DECORATORS]
    lines.append(wrap_call(f"{keyword} {node.name}", parameters, result and f" -> {result}"))
    return "\n".join(lines) + comment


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
    parsers = dict(walk_commands("peer-runtime", cli._build_parser()))
    row_counts = Counter(row for parser in parsers.values() for row in list_rows(parser))
    shared_rows = [row for row, count in row_counts.items() if count >= MIN_SHARING_COMMANDS]
    launch_meanings = {flag.help for flags in FLAGS_BY_SECTION.values() for flag in flags}
    yield "## Shared arguments"
    yield format_arguments(shared_rows)
    for command, parser in parsers.items():
        if not parser.description:
            continue  # `launch` has a parser of its own, and `ckpt` only has subcommands.
        yield f"## {command}"
        description = f"{parser.description.removesuffix('.')}. {parser.epilog or ''}".strip()
        yield description[0].upper() + description[1:]
        rows = list_rows(parser)
        if shared := [usage for usage, meaning in rows if (usage, meaning) in shared_rows]:
            yield f"[Shared arguments](#shared-arguments): {', '.join(shared)}."
        launch_rows = [(usage, meaning) for usage, meaning in rows if meaning in launch_meanings]
        if launch_rows:
            names = ", ".join(f"`{re.search(r'--[\w-]+', usage)[0]}`" for usage, _ in launch_rows)
            yield f"Options [as for `launch`](#peer-runtime-launch): {names}."
        if own_rows := [row for row in rows if row not in shared_rows + launch_rows]:
            yield format_arguments(own_rows)


def format_arguments(rows: list[tuple[str, str]]) -> str:
    return "\n".join(f"- {usage}: {meaning}" for usage, meaning in rows)


def list_rows(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    return [describe_option(action) for action in parser._actions if is_listed(action)]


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


def describe_option(action: argparse.Action) -> tuple[str, str]:
    """Return an argument's usage and meaning, in Markdown."""
    value = action.metavar or "|".join(action.choices or [action.dest.upper()])
    usage = ", ".join(action.option_strings)
    if action.nargs != 0:
        usage = f"{usage} {value}".strip()
    meaning = (action.help or "").replace("%%", "%").replace("*", r"\*")
    return f"`{usage}`", meaning


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(generate_page(page))
