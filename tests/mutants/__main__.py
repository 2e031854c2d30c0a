"""Draw random mistakes in folders of the package, and list those that the unit tests miss.

Run `python -m tests.mutants SEED datasets weights`. Each mutant is written to a scratch copy of
the repository, where the folder of `tests/unit` that mirrors its package is run. The same seed
draws the same mutants from the same sources.
"""

from __future__ import annotations

import argparse
import ast
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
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


def list_mutants(folder: str) -> Iterator[Mutant]:
    """Yield every mutant of the modules in a folder of the package."""
    package = ROOT / "runtime"
    for path in sorted((package / folder).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if mistake := mutate_node(node):
                kind, replacement = mistake
                yield Mutant(kind, path.relative_to(package), node, replacement)


def draw_mutants(folder: str, seed: int, count: int) -> list[Mutant]:
    """Draw `count` mutants of a folder, taking the kinds in turn while each has some left."""
    mutants = list(list_mutants(folder))
    random.Random(seed).shuffle(mutants)
    turns = {}
    for kind in KINDS:
        of_kind = [mutant for mutant in mutants if mutant.kind == kind]
        turns.update({mutant: turn for turn, mutant in enumerate(of_kind)})
    return sorted(turns, key=turns.get)[:count]


def run_unit_tests(scratch: Path, folder: str) -> subprocess.CompletedProcess[str]:
    """Run the unit tests of the package that holds `folder`, up to the first failure."""
    tests = Path("tests/unit", Path(folder).parts[0])
    command = [sys.executable, "-m", "pytest", "-xq", str(tests)]
    environment = os.environ | {"PYTHONPATH": str(scratch)}
    return subprocess.run(command, cwd=scratch, env=environment, capture_output=True, text=True)


def is_caught(scratch: Path, folder: str, mutant: Mutant) -> bool:
    """Return whether the unit tests fail with `mutant` in the scratch copy."""
    path = scratch / "runtime" / mutant.path
    source = path.read_bytes()
    path.write_bytes(mutant.apply(source))
    try:
        return run_unit_tests(scratch, folder).returncode != pytest.ExitCode.OK
    finally:
        path.write_bytes(source)


def main() -> None:
    """Try the mutants that the command line asks for, and print what becomes of each."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("folders", nargs="+", help="folders in runtime/, such as weights/send")
    parser.add_argument("--count", type=int, default=20, help="mutants of each folder")
    parser.add_argument("--only", type=int, nargs="+", help="try only those with these numbers")
    parser.add_argument("--list", action="store_true", help="print the mutants and run nothing")
    options = parser.parse_args()

    for folder in options.folders:
        drawn = draw_mutants(folder, options.seed, options.count)
        if not drawn:
            parser.error(f"runtime/{folder} holds no modules; name a folder such as datasets")
        chosen = {
            number: mutant
            for number, mutant in enumerate(drawn, 1)
            if options.only is None or number in options.only
        }
        if options.list:
            for number, mutant in chosen.items():
                print(number, mutant.describe())
        else:
            try_mutants(folder, chosen)


def try_mutants(folder: str, mutants: dict[int, Mutant]) -> None:
    """Run the unit tests with each of the numbered `mutants`, and print which survive."""
    with tempfile.TemporaryDirectory(prefix="mutants-") as directory:
        scratch = Path(directory)
        for name in ("runtime", "tests"):
            shutil.copytree(ROOT / name, scratch / name)
        shutil.copy(ROOT / "pyproject.toml", scratch)

        # A test that fails anyway would seem to catch every mutant.
        baseline = run_unit_tests(scratch, folder)
        if baseline.returncode != pytest.ExitCode.OK:
            sys.exit(f"{baseline.stdout}{baseline.stderr}The tests fail without a mutant.")

        survivors = []
        for number, mutant in mutants.items():
            caught = is_caught(scratch, folder, mutant)
            print(number, "caught" if caught else "SURVIVED", mutant.describe(), flush=True)
            if not caught:
                survivors.append(number)
    caught_count = len(mutants) - len(survivors)
    print(f"{folder}: caught {caught_count} of {len(mutants)}; the survivors are {survivors}")


if __name__ == "__main__":
    main()
