"""Style as a test: nesting, parameters, names and docstrings.

There is no limit on lines, since such limits make code dense. `self` counts as no parameter.
"""

from __future__ import annotations

import ast
import gc
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MAX_NESTING = 4
MAX_PARAMETERS = 6
MAX_MODULES_IN_FOLDER = 30
MAX_PACKAGE_LINES = 190_541
"""The most lines of Python that `runtime/` may have. Lower this figure when it shrinks."""

FEATURES = {"as_ray", "checkpoint", "cluster", "dataflow", "datasets", "weights"}

PACKAGE = sorted((ROOT / "runtime").rglob("*.py"))
AROUND = sorted(
    path for folder in ("tests", "examples", "bench") for path in (ROOT / folder).rglob("*.py")
)

Function = ast.FunctionDef | ast.AsyncFunctionDef
_BLOCKS = (
    ast.If,
    ast.For,
    ast.AsyncFor,
    ast.While,
    ast.With,
    ast.AsyncWith,
    ast.Try,
    ast.TryStar,
    ast.Match,
)
_WITHOUT_OWN_BLOCKS = Function | ast.ClassDef | ast.expr
"""Definitions are measured by themselves, and an expression holds no block."""


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@cache
def nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(tree(path)))


@pytest.fixture(scope="module", autouse=True)
def _forget_trees() -> Iterator[None]:
    """Keep the garbage collector from walking through the trees, here and in later tests."""
    gc.disable()
    yield
    functions.cache_clear()
    nodes.cache_clear()
    tree.cache_clear()
    gc.enable()


@cache
def functions(path: Path) -> list[tuple[Function, bool]]:
    """Every function of a file, and whether it is a method with a `self` or `cls`."""
    methods = {
        id(node)
        for owner in nodes(path)
        if isinstance(owner, ast.ClassDef)
        for node in owner.body
        if isinstance(node, Function) and not has_decorator(node, "staticmethod")
    }
    return [(node, id(node) in methods) for node in nodes(path) if isinstance(node, Function)]


def has_decorator(node: Function, name: str) -> bool:
    return any(isinstance(d, ast.Name) and d.id == name for d in node.decorator_list)


def nesting(node: ast.AST) -> int:
    """Return how deep blocks lie in each other. An elif adds no level, and functions restart."""
    deepest = 0
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if not isinstance(child, ast.AST) or isinstance(child, _WITHOUT_OWN_BLOCKS):
                continue
            elif_ = isinstance(node, ast.If) and field == "orelse" and len(node.orelse) == 1
            deeper = isinstance(child, _BLOCKS) and not (elif_ and isinstance(child, ast.If))
            deepest = max(deepest, nesting(child) + deeper)
    return deepest


def parameters(node: Function, method: bool) -> int:
    args = node.args
    return len(args.posonlyargs) + len(args.args) + len(args.kwonlyargs) - method


def body(source: str) -> Function:
    (node,) = ast.parse(source).body
    assert isinstance(node, Function)
    return node


def test_the_measures_measure() -> None:
    deep = "def f(a, /, b, *args, c, **kw):\n  '''d'''\n  if a:\n    pass\n"
    deep += "  elif b:\n    for x in c:\n      with x: pass"
    assert (nesting(body(deep)), parameters(body(deep), False)) == (3, 3)
    assert nesting(body("def f():\n  def g():\n    if x: pass\n  return [y for y in x]")) == 0
    assert nesting(body("def f():\n  if a: pass\n  else:\n    if b: pass\n    c()")) == 2


def test_no_function_of_the_package_is_nested_too_deep() -> None:
    depths = {f"{name(p)}: {f.name}": nesting(f) for p in PACKAGE for f, _ in functions(p)}
    assert {key: depth for key, depth in depths.items() if depth > MAX_NESTING} == {}


WIDE = {
    "manager.__init__",
    "receiver.__init__",
    "registry.register",
    "loop.rollouts",
    "dataset.__init__",
    "virtual.__init__",
    "group.__init__",
    "temporary_roles.add_temporary_role",
}
"""Public calls whose many keywords users know from other systems."""


def test_no_function_of_the_package_takes_too_many_parameters() -> None:
    counts = {
        f"{name(path)}:{function.lineno} {function.name}": parameters(function, method)
        for path in PACKAGE
        for function, method in functions(path)
        if f"{path.stem}.{function.name}" not in WIDE
    }
    assert {key: count for key, count in counts.items() if count > MAX_PARAMETERS} == {}


def test_the_package_has_not_grown() -> None:
    lines = sum(len(path.read_text().splitlines()) for path in PACKAGE)
    assert lines <= MAX_PACKAGE_LINES, "remove a mechanism, and do not pack code"


def test_every_file_says_what_it_is_for() -> None:
    silent = [
        name(path)
        for path in PACKAGE + AROUND
        if ast.get_docstring(tree(path)) is None and path.read_text().strip()
    ]
    assert silent == [], "\n".join(silent)


def test_every_package_says_what_it_is_for() -> None:
    packages = [path for path in PACKAGE if path.name == "__init__.py"]
    assert [name(path) for path in packages if not ast.get_docstring(tree(path))] == []


def test_no_folder_has_too_many_modules() -> None:
    counts = Counter(name(path.parent) for path in PACKAGE if path.name != "__init__.py")
    crowded = {folder: count for folder, count in counts.items() if count > MAX_MODULES_IN_FOLDER}
    assert crowded == {}, "give one of their subjects a folder of its own"


_NAMED_BY_RAY = {
    "runtime/as_ray/placement_groups.py": {"PlacementGroup"},
    "runtime/as_ray/util/shared_queue.py": {"Empty", "Full"},
}
"""Classes that must have Ray's names, although the runtime uses those too."""


def test_a_class_name_is_used_once() -> None:
    files_by_class = defaultdict(list)
    for path in PACKAGE:
        for node in nodes(path):
            if isinstance(node, ast.ClassDef) and node.name not in _NAMED_BY_RAY.get(
                name(path), ()
            ):
                files_by_class[node.name.lstrip("_")].append(name(path))
    assert {key: files for key, files in files_by_class.items() if len(files) > 1} == {}


def test_no_message_is_written_as_a_dict() -> None:
    places = [
        f"{name(path)}:{node.lineno}"
        for path in PACKAGE
        for node in nodes(path)
        if isinstance(node, ast.Dict) and "op" in [getattr(key, "value", 0) for key in node.keys]
    ]
    assert places == [], "declare these as classes: see runtime/base/messages.py"


def list_imported_modules(path: Path) -> Iterator[str]:
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_no_feature_imports_another_even_for_an_annotation() -> None:
    """Check what `.importlinter` cannot, since it leaves out imports under `TYPE_CHECKING`."""
    imports = []
    for path in PACKAGE:
        folder = path.relative_to(ROOT).parts[1]
        if folder in FEATURES:
            others = tuple(f"runtime.{feature}." for feature in FEATURES - {folder})
            modules = list_imported_modules(path)
            imports += [(name(path), each) for each in modules if f"{each}.".startswith(others)]
    assert imports == []


def test_no_file_imports_a_test_file() -> None:
    imports = [
        f"{name(path)}: {module}"
        for path in AROUND
        for module in list_imported_modules(path)
        if module.startswith("tests.") and ".test_" in module
    ]
    assert imports == [], "move what these files share into a module of its own"


def test_the_integration_tests_lie_in_the_folders_of_the_package() -> None:
    entries = (ROOT / "tests" / "integration").iterdir()
    strays = {entry.name for entry in entries if not (ROOT / "runtime" / entry.name).is_dir()}
    assert strays - {"__pycache__"} == {"bench", "support"}


_FILE_IN_PROSE = re.compile(r"`((?:\w+/)*\w+\.py)`")
_USERS_FILES = {"remote_call.py", "script.py", "train.py", "setup.py"}


def test_the_files_that_the_code_and_its_design_name_exist() -> None:
    known = [f"/{name(path)}" for path in PACKAGE + AROUND]
    missing = []
    for path in [*PACKAGE, *(ROOT / "docs" / "contributing").glob("*.md")]:
        for mentioned in set(_FILE_IN_PROSE.findall(path.read_text())) - _USERS_FILES:
            if not any(file.endswith(f"/{mentioned}") for file in known):
                missing.append(f"{name(path)}: {mentioned}")
    assert missing == [], "\n".join(missing)


_UNFINISHED = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|X" + r"XX)\b")


def test_nothing_is_marked_as_unfinished() -> None:
    marked = [
        f"{name(path)}:{number}"
        for path in PACKAGE + AROUND
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if _UNFINISHED.search(line)
    ]
    assert marked == [], "\n".join(marked)
