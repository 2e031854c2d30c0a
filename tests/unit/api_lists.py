"""Make the rows of the lists in `docs/api/` from the source: a name, its file and its summary."""

import ast
import dataclasses
import inspect
import pkgutil
import re
from functools import cache
from itertools import pairwise
from pathlib import Path

from runtime.config import Config

ROOT = Path(__file__).parents[2]
ROW = re.compile(r'(?m)^\| <a id="(runtime\.[\w.]+)">.*$')
MAX_SUMMARY_LENGTH = 100  # Of a longer first paragraph, only the first sentence is taken.
SECTION_BY_CLASS = {
    field.default_factory.__name__: field.name
    for field in dataclasses.fields(Config)
    if field.name not in ("log", "source")
}


def list_docstrings(scope, prefix=""):
    """Yield the names that a module or class defines, with their docstrings."""
    for node, following in pairwise([*scope.body, None]):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield prefix + node.name, ast.get_docstring(node)
        if isinstance(node, ast.ClassDef):
            yield from list_docstrings(node, f"{node.name}.")
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(following, ast.Expr):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(following.value, ast.Constant):
                yield prefix + ast.unparse(target), following.value.value


@cache
def read_docstrings(file):
    return dict(list_docstrings(ast.parse(file.read_text())))


def find_definition(path):
    """Return the file that defines a dotted name, and its docstring."""
    parent, _, name = path.rpartition(".")
    if path.startswith("runtime.integrations."):
        # An import would need the other library, and take seconds.
        files = ROOT.glob("runtime/integrations/**/*.py")
        [file] = [file for file in files if name in read_docstrings(file)]
        return file, read_docstrings(file)[name]

    owner = pkgutil.resolve_name(parent)
    if inspect.isclass(owner):
        file = Path(inspect.getfile(owner))
        return file, read_docstrings(file)[f"{owner.__name__}.{name}"]

    value = getattr(owner, name)
    definition = inspect.unwrap(value) if callable(value) else type(value)
    return Path(inspect.getfile(definition)), inspect.getdoc(definition)


def format_row(path):
    file, docstring = find_definition(path)
    assert docstring, f"{path} needs a docstring"
    *_, owner, name = path.split(".")
    summary = " ".join(docstring.split("\n\n")[0].split())
    if len(summary) > MAX_SUMMARY_LENGTH:
        summary = re.split(r"(?<=\.) ", summary)[0]
    if name in SECTION_BY_CLASS:
        label = f"[{SECTION_BY_CLASS[name]}]"
    elif owner in SECTION_BY_CLASS:
        default = repr(pkgutil.resolve_name(path)).replace("'", '"')
        label = f"{name} = {default}"
        summary = " ".join(docstring.split())
    elif owner[0].isupper():
        label = f"{owner}.{name}"
    else:
        label = name
    link = f"[`{label}`](../../{file.relative_to(ROOT)})"
    return f'| <a id="{path}"></a>{link} | {summary} |'


def refresh_rows(page):
    """Return the text of a page, with each row as the source now gives it."""
    return ROW.sub(lambda row: format_row(row[1]), page)
