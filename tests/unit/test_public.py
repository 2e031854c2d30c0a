"""The public surface: what can be imported from `runtime`, and what importing it costs."""

from __future__ import annotations

import ast
import importlib
import inspect
import tomllib
from pathlib import Path

import jedi
import pytest

import runtime

_SOURCE = Path(runtime.__file__)


def _typed_names(package) -> dict[str, str]:
    """Name to module, as type checkers see it: the imports below `if TYPE_CHECKING`."""
    tree = ast.parse(Path(package.__file__).read_text())
    block = next(node for node in tree.body if isinstance(node, ast.If))
    return {
        alias.asname or alias.name: node.module or ""
        for node in block.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }


@pytest.mark.parametrize("name", runtime.__all__)
def test_every_public_name_can_be_had(name: str) -> None:
    assert getattr(runtime, name) is not None
    assert name in dir(runtime)


def test_the_design_s_names_are_there() -> None:
    promised = {
        *("rpc", "export_rpc_method", "export_rpc_instance", "create_rpc_proxy", "RoleGroup"),
        *("RoleActor", "Future", "current_worker", "barrier", "barrier_async", "kv"),
        *("members", "members_async", "master", "master_async", "CheckpointManager"),
        *("FutureSequence", "Whole", "remote", "UserRpcProxy"),
        *("RuntimeFault", "MisuseError", "PeerLostError", "RemoteError", "Timeout"),
    }
    assert promised <= set(runtime.__all__)


@pytest.mark.parametrize(
    "topic", ["", ".checkpoint", ".cluster", ".data", ".dataflow", ".datasets", ".worker"]
)
def test_type_checkers_see_the_same_names_from_the_same_modules(topic) -> None:
    package = importlib.import_module(f"runtime{topic}")
    for name, module in _typed_names(package).items():
        assert getattr(package, name) is getattr(importlib.import_module(module), name)
        assert (name in package.__all__) == (module != package.__name__)
    # A submodule of the same name would replace the export when it is imported.
    exported = [getattr(package, name) for name in package.__all__]
    assert [value for value in exported if inspect.ismodule(value)] == []


def test_every_error_of_the_tree_is_public() -> None:
    errors = {
        name
        for name, value in vars(runtime.errors).items()
        if isinstance(value, type) and issubclass(value, runtime.RuntimeFault)
    }
    assert errors <= set(runtime.__all__)


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'barier'"):
        runtime.barier  # noqa: B018


def test_a_name_is_looked_up_once() -> None:
    found = runtime.RoleGroup
    assert vars(runtime)["RoleGroup"] is found


def test_the_package_says_that_it_is_typed() -> None:
    assert (_SOURCE.parent / "py.typed").exists()


def test_the_version_is_that_of_the_project() -> None:
    root = _SOURCE.parents[1]
    project = tomllib.loads((root / "pyproject.toml").read_text())
    source = root / project["tool"]["hatch"]["version"]["path"]
    assert f'VERSION = "{runtime.__version__}"' in source.read_text()


def test_jedi_finds_the_lazy_exports() -> None:
    project = jedi.Project(_SOURCE.parents[1])
    code = "import runtime\nruntime.DataQueue"
    script = jedi.Script(code, project=project, environment=jedi.InterpreterEnvironment())
    (definition,) = script.goto(follow_imports=True)
    assert definition.module_name == "runtime.queues.queue"
