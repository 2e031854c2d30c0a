"""Function and class entries are found, and checked before they are called."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from runtime import rpc
from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.worker import objects
from tests.support.worker_process import write

pytestmark = pytest.mark.usefixtures("restored_process")


def test_an_object_is_found_in_the_working_directory_also_below_a_class(tmp_path: Path) -> None:
    write(tmp_path, "ep_app.py", "class Outer:\n    @staticmethod\n    def run(): return 5")
    loaded = objects.load_object(Entry("object", "ep_app:Outer.run"))
    assert (loaded.callable(), loaded.module.__name__) == (5, "ep_app")
    assert sys.modules["__main__"].__dict__.keys() >= {"__name__"}


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("ep_gone:run", "no module named 'ep_gone'"),
        ("ep_app.deep:run", "no module named 'ep_app"),
        ("ep_app:rum", "module 'ep_app' has no 'rum'; did you mean 'run'?"),
        ("ep_app:Thing.x", "has no 'x'"),
        ("ep_app:LIMIT", "is 'int': expected a function or a class"),
        ("ep_app", 'expected "package.module:object"'),
        (":run", 'expected "package.module:object"'),
    ],
)
def test_an_entry_that_cannot_be_had_says_what_is_wrong(
    tmp_path: Path, target: str, text: str
) -> None:
    write(tmp_path, "ep_app.py", "LIMIT = 3\ndef run(): ...\nclass Thing: ...")
    with pytest.raises(MisuseError) as raised:
        objects.load_object(Entry("object", target))
    assert text in str(raised.value)
    assert target in str(raised.value)


def test_an_import_error_inside_of_the_module_is_the_modules_own(tmp_path: Path) -> None:
    write(tmp_path, "ep_broken.py", "import ep_not_installed")
    with pytest.raises(ModuleNotFoundError, match="ep_not_installed"):
        objects.load_object(Entry("object", "ep_broken:run"))


def _none() -> None: ...
def _one(config: Any) -> None: ...
def _maybe_one(config: Any = None) -> None: ...
def _optional(a: int = 1, b: int = 2) -> None: ...
def _one_and_more(config: Any, verbose: bool = False) -> None: ...
def _anything(*args: Any, **kwargs: Any) -> None: ...
def _two(a: int, b: int) -> None: ...
def _by_name(*, lr: float) -> None: ...


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (_none, []),
        (_one, ["config"]),
        (_maybe_one, ["config"]),
        (_optional, []),
        (_one_and_more, ["config"]),
        (_anything, []),
        (dict, []),
    ],
)
def test_a_function_gets_nothing_or_the_config(
    function: Callable[..., Any], expected: list[str]
) -> None:
    assert objects.choose_arguments(function, lambda: "config", "m:f") == expected


@pytest.mark.parametrize(("function", "names"), [(_two, "(a, b)"), (_by_name, "(lr)")])
def test_a_function_that_needs_more_is_refused_by_its_parameters(
    function: Callable[..., Any], names: str
) -> None:
    with pytest.raises(MisuseError) as raised:
        objects.choose_arguments(function, lambda: "config", "m:f")
    assert f"entry 'm:f' needs the arguments {names}" in str(raised.value)


class _Needs:
    def __init__(self, size: int) -> None: ...


class _Raises:
    def __init__(self) -> None:
        raise TypeError("of its own")


def test_a_constructor_with_arguments_is_refused_before_it_is_called() -> None:
    with pytest.raises(MisuseError, match="missing a required argument: 'size'"):
        objects.check_constructor(_Needs, "m:Needs")
    objects.check_constructor(_Raises, "m:Raises")


def test_a_misspelt_entry_does_not_load_the_rest_of_a_lazy_module(tmp_path: Path) -> None:
    (tmp_path / "ep_lazy.py").write_text(
        "def run(): ...\n"
        "def __dir__(): return ['heavy', 'run']\n"
        "def __getattr__(name): raise ImportError if name == 'heavy' else AttributeError\n"
    )
    with pytest.raises(MisuseError, match="did you mean 'run'"):
        objects.load_object(Entry("object", "ep_lazy:rum"))


def test_an_rpc_method_that_needs_arguments_is_no_stage_of_the_entry() -> None:
    class Actor:
        @rpc
        def setup(self, rank: int) -> None: ...
        @rpc
        def run(self, steps: int = 1) -> None: ...
        def teardown(self) -> None: ...

    for entry in Actor, Actor():
        names = "setup", "run", "teardown", "other"
        assert [name for name in names if objects.has_stage(entry, name)] == ["run", "teardown"]
