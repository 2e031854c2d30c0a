"""List the small mistakes that fit a module's source, and draw some of them at random."""

from __future__ import annotations

import ast
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "runtime"
KINDS = ("comparison", "boolean", "constant", "statement")
WRONG_COMPARISONS = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}


@dataclass(frozen=True)
class Mutant:
    """A piece of a module's source, and the wrong code that takes its place."""

    kind: str
    path: Path  # relative to the package
    node: ast.expr | ast.stmt
    replacement: str

    def describe(self) -> str:
        """Say where the mutant is and what it changes."""
        original = ast.unparse(self.node)
        return f"runtime/{self.path}:{self.node.lineno}: {original} -> {self.replacement}"

    def apply(self, source: bytes) -> bytes:
        """Return the module's `source` with the mistake in it. Columns count bytes."""
        lines = source.splitlines(keepends=True)
        start = sum(map(len, lines[: self.node.lineno - 1])) + self.node.col_offset
        end = sum(map(len, lines[: self.node.end_lineno - 1])) + self.node.end_col_offset
        return source[:start] + self.replacement.encode() + source[end:]


def mutate_node(node: ast.AST) -> tuple[str, str] | None:
    """Return the kind of mistake that fits `node` and the wrong code, or None if none fits."""
    match node:
        case ast.Compare(left, [first, *others], comparators):
            operators = [WRONG_COMPARISONS[type(first)](), *others]
            return "comparison", ast.unparse(ast.Compare(left, operators, comparators))
        case ast.BoolOp(operator, values):
            opposite = ast.Or() if isinstance(operator, ast.And) else ast.And()
            return "boolean", f"({ast.unparse(ast.BoolOp(opposite, values))})"
        case ast.Constant(bool(value)):
            return "constant", str(not value)
        case ast.Constant(int(value)):
            return "constant", str(value + 1)
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Raise():
            return "statement", "pass"
        case ast.Assign([ast.Attribute() | ast.Subscript()]):
            # Dropping the assignment of a local name would only raise a NameError.
            return "statement", "pass"
    return None


def list_modules(name: str) -> list[Path]:
    """Return the modules that a file or folder of the package stands for."""
    path = PACKAGE / name
    if path.is_file():
        return [path]
    return sorted(path.rglob("*.py"))


def list_mutants(module: Path) -> Iterator[Mutant]:
    """Yield every mutant of a module."""
    for node in ast.walk(ast.parse(module.read_bytes())):
        if mistake := mutate_node(node):
            kind, replacement = mistake
            yield Mutant(kind, module.relative_to(PACKAGE), node, replacement)


def draw_mutants(modules: list[Path], seed: int, count: int) -> list[Mutant]:
    """Draw `count` mutants of the modules, taking the kinds in turn while each has some left."""
    mutants = [mutant for module in modules for mutant in list_mutants(module)]
    random.Random(seed).shuffle(mutants)
    turns = {}
    for kind in KINDS:
        of_kind = [mutant for mutant in mutants if mutant.kind == kind]
        turns.update({mutant: turn for turn, mutant in enumerate(of_kind)})
    return sorted(turns, key=turns.get)[:count]
