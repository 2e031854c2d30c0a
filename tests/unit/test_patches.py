"""Every patch of another library is listed with its reason, and the scan for patches works."""

import re
from pathlib import Path

import pytest

from tests.support.patch_scan import find_patches

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "runtime"
PAGE = ROOT / "docs" / "contributing" / "patches.md"


def read_listed_patches():
    section = PAGE.read_text().partition("\n## Patches\n")[2].partition("\n## ")[0]
    listed = set()
    for row in section.splitlines():
        if not row.startswith("| `"):
            continue
        names, file, reason = (cell.strip() for cell in row.strip("|").split("|"))
        assert reason, f"{names} has no reason"
        listed.update((file.strip("`"), name) for name in re.findall(r"`([^`]+)`", names))
    return listed


@pytest.mark.timeout(300)
def test_the_listed_patches_are_those_of_the_source():
    found = {
        (str(path.relative_to(PACKAGE)), name)
        for path in PACKAGE.rglob("*.py")
        for name in find_patches(path.read_text())
    }
    listed = read_listed_patches()
    assert found - listed == set(), f"list these with their reasons in {PAGE}"
    assert listed - found == set(), f"these are gone: take them out of {PAGE}"


@pytest.mark.parametrize(
    ("source", "patches"),
    [
        ("import os; os.getpid = f", "os.getpid"),
        ("import os.path; del os.path.join", "os.path.join"),
        ("import os.path as p; a, p.sep = 1, 2", "os.path.sep"),
        ("from a import B as C; C.count += 1", "a.B.count"),
        ("def f():\n from a import B\n alias: Any = B\n alias.run = g", "a.B.run"),
        ("import a\ndef f():\n def g(): cast(Any, a).x = 1", "a.x"),
        ("import a; setattr(a.B, 'run', f); delattr(a, 'x')", "a.B.run a.x"),
        ("import a; setattr(a, choose(), f)", "a.*"),
        ("import a; patch = partial(setattr, a, 'x')", "a.x"),
        ("import a\nfor name in ('x', 'y'): setattr(a, name, f)", "a.x a.y"),
        ("import a, b\ndef put(o, n): setattr(o, n, f)\nput(a, 'x'); put(b, 'y')", "a.x b.y"),
        ("import a; vars(a)['x'] = f; a.__dict__['y'] = f", "a.x a.y"),
        ("import a\ndef get(): return a.B\nget().run = f", "a.B.run"),
        ("import a; vars(a).update(x=f)", "a.__dict__"),
        ("import a; a._registry['x'] = f", "a._registry"),
        ("import a; getattr(a, 'B').run = f", "a.B.run"),
        ("importlib.import_module('a').B.run = f", "a.B.run"),
        ("import sys; sys.modules['a'].x = f; sys.modules.get('b').y = f", "a.x b.y"),
        ("import sys; sys.modules['a'] = fake", "sys.modules[a]"),
        ("import sys\nfor module in sys.modules.values(): module.x = f", "*.x"),
        ("import sys; finders = sys.meta_path; finders.insert(0, f)", "sys.meta_path"),
        ("import sys; sys.path_hooks[:0] = [f]", "sys.path_hooks"),
        ("def f(stub): stub.__code__ = code", "*.__code__"),
        ("import a; value = a.B(); value.x = 1", ""),
        ("import os; os.environ['A'] = 'b'", ""),
        ("from runtime.wire import values; values.PICKLER = P", ""),
        ("import a\ndef f(a_value):\n a = a_value\n a.x = 1", ""),
        ("class A:\n def f(self): self.x = 1", ""),
    ],
)
def test_the_scan_finds_patches_and_nothing_else(source, patches):
    assert find_patches(source) == set(patches.split())
