"""Find the definition of a dotted name by reading the source.

An import would need vLLM and the other libraries, and would lose the docstrings of attributes.
"""

import ast
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from inspect import cleandoc
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    """A class, a function or an assignment."""

    name: str
    node: ast.stmt
    docstring: str
    file: Path
    is_instance: bool = False
    """True if the name that was looked up is an instance of this class."""

    def find_bases(self) -> list["Definition"]:
        """Return the base classes of a class that belong to the package."""
        if not isinstance(self.node, ast.ClassDef):
            return []
        names = [ast.unparse(base).partition("[")[0] for base in self.node.bases]
        bases = [look_up(self.file, name) for name in names]
        return [base for base in bases if base is not None]

    def find_members(self) -> dict[str, "Definition"]:
        """Return the members of a class, with those that it inherits within the package."""
        if not isinstance(self.node, ast.ClassDef):
            return {}
        inherited = {}
        for base in reversed(self.find_bases()):
            inherited |= base.find_members()

        own = {member.name: member for member in list_definitions(self.file, self.node.body)}
        for name in own.keys() & inherited.keys():
            own[name] = replace(
                own[name], docstring=own[name].docstring or inherited[name].docstring
            )
        return inherited | own

    def resolve_constant(self, value: ast.expr) -> ast.expr:
        """Return the literal that `value` names in this definition's file, or else `value`."""
        constant = look_up(self.file, ast.unparse(value))
        literal = getattr(constant.node, "value", None) if constant else None
        return literal if isinstance(literal, ast.Constant) else value


def find_definition(path: str) -> Definition:
    """Return the definition of a name such as "runtime.data.loader"."""
    module, _, name = path.rpartition(".")
    definition = look_up(find_file(module), name)
    assert definition is not None, f"{path} is not defined"
    value = getattr(definition.node, "value", None)
    if isinstance(value, ast.Name):
        return look_up(definition.file, value.id)
    if isinstance(value, ast.Call):
        return replace(look_up(definition.file, ast.unparse(value.func)), is_instance=True)
    return definition


def find_file(module: str) -> Path | None:
    path = ROOT.joinpath(*module.split("."))
    files = [path / "__init__.py", path.with_suffix(".py")]
    return next((file for file in files if file.is_file()), None)


def look_up(file: Path, name: str) -> Definition | None:
    """Return what a name, or `module.name`, means in a file. Return None if it is not ours."""
    definitions, imports = read_module(file)
    if name in definitions:
        return definitions[name]
    first, dot, rest = name.partition(".")
    if first not in imports:
        return None
    module, _, imported_name = f"{imports[first]}{dot}{rest}".rpartition(".")
    source = find_file(module)
    return look_up(source, imported_name) if source else None


@cache
def read_module(file: Path) -> tuple[dict[str, Definition], dict[str, str]]:
    """Return a module's definitions, and the dotted names that it imports."""
    statements = []
    for statement in ast.parse(file.read_text()).body:
        # Lazy exports are imported under `if TYPE_CHECKING`.
        statements += statement.body if isinstance(statement, ast.If) else [statement]
    imports = {
        alias.asname or alias.name: f"{statement.module}.{alias.name}"
        for statement in statements
        if isinstance(statement, ast.ImportFrom)
        for alias in statement.names
    }
    definitions = {each.name: each for each in list_definitions(file, statements)}
    return definitions, imports


def list_definitions(file: Path, statements: list[ast.stmt]) -> Iterator[Definition]:
    for node, following in pairwise([*statements, None]):
        if isinstance(node, Function | ast.ClassDef):
            is_setter = any(ast.unparse(each).endswith(".setter") for each in node.decorator_list)
            if not is_setter:
                yield Definition(node.name, node, ast.get_docstring(node) or "", file)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            text = following.value if isinstance(following, ast.Expr) else None
            docstring = cleandoc(text.value) if isinstance(text, ast.Constant) else ""
            yield Definition(ast.unparse(target), node, docstring, file)
