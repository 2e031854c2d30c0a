"""What a host checks before `restart` runs a role's edited code."""

from __future__ import annotations

import os
import py_compile
from importlib.machinery import SourceFileLoader
from pathlib import Path

import pytest

from runtime.commands.restart_command import describe_different_copies
from runtime.errors import MisuseError
from runtime.job import Entry, JobSpec, RoleSpec
from runtime.plan.assignment import Assignment, EmbeddedRanks
from runtime.plan.role_files import prepare_own_files
from runtime.plan.worker_spec import WorkerOptions

SCRIPT = Entry("script", "train.py")


def write_files(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def prepare(folder: Path, entry=SCRIPT, *, name="trainer", job=None, **role) -> set[str]:
    """Prepare a role's files, and return their names. `job` has fields of the assignment."""
    spec = JobSpec("job", {"trainer": RoleSpec("trainer", "simple", entry, **role)})
    assignment = Assignment(
        "id", spec, "host", "", "", str(folder), {}, WorkerOptions(), **job or {}
    )
    return {os.path.relpath(path, folder) for path in prepare_own_files(assignment, name)}


def test_imports_are_followed_through_the_project_and_not_into_libraries(tmp_path):
    script = """
import json, pytest, runtime, missing
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    import only_typed
else:
    import shared
def main():
    from model.layers import Block
"""
    files = {
        "train.py": script,
        "model/__init__.py": "from . import loss",
        "model/layers.py": "from .loss import *\nimport train",
        "model/loss.py": "",
        "lib/shared.py": "",
    }
    write_files(tmp_path, files | {"only_typed.py": "def", "unused.py": "def"})
    assert prepare(tmp_path, env={"PYTHONPATH": "lib"}) == set(files)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (Entry("module", "app"), {"app/__init__.py", "app/__main__.py", "app/roles.py"}),
        (Entry("object", "app.roles:Trainer"), {"app/__init__.py", "app/roles.py"}),
        (Entry("script", "app"), {"app/__main__.py"}),
        (Entry("program", "bash", ("train.sh",)), set()),
    ],
)
def test_each_form_of_entry_is_found(tmp_path, entry, expected):
    files = {"app/__init__.py": "", "app/__main__.py": "import app.roles", "app/roles.py": ""}
    write_files(tmp_path, files)
    assert prepare(tmp_path, entry) == expected


@pytest.mark.parametrize(
    ("files", "entry", "problem"),
    [
        ({"train.py": "\nif x\n"}, SCRIPT, "train.py:2: SyntaxError: expected ':'"),
        ({"train": "if x\n"}, Entry("script", "train"), "train:1: SyntaxError"),
        ({"train.py": "import loss", "loss.py": "return"}, SCRIPT, "loss.py:1: .* outside func"),
        ({}, SCRIPT, "cannot read .*train.py: No such file"),
        ({}, Entry("object", "renamed:train"), "the module renamed is not found"),
    ],
)
def test_code_that_cannot_be_loaded_is_refused(tmp_path, files, entry, problem):
    write_files(tmp_path, files)
    with pytest.raises(MisuseError, match=problem):
        prepare(tmp_path, entry)


def test_the_syntax_of_another_python_is_not_judged(tmp_path):
    write_files(tmp_path, {"train.py": "syntax of tomorrow"})
    assert prepare(tmp_path, python="/opt/newer/bin/python") == {"train.py"}


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"entry": Entry("object", "__main__:train", code=b"pickle")}, "was pickled"),
        ({"name": "added"}, "a program has added it"),
        ({"job": {"is_synced": True}}, "--sync has copied"),
        ({"job": {"embedded": EmbeddedRanks((), ())}}, "belong to torchrun"),
    ],
)
def test_code_that_would_stay_old_is_refused(tmp_path, options, problem):
    write_files(tmp_path, {"train.py": "", "model.py": ""})
    with pytest.raises(MisuseError, match=problem):
        prepare(tmp_path, **options)


def test_an_edit_that_a_derived_preload_would_miss_is_refused(tmp_path):
    derived = {"derived_preloads": frozenset(["trainer"])}
    with_compiler = ("torch", "torch._dynamo")
    sets_variable = "import os\nos.environ['TORCH_LOGS'] = 'recompiles'\n"
    write_files(tmp_path, {"train.py": "import torch"})
    assert prepare(tmp_path, preload=with_compiler, job=derived)

    write_files(tmp_path, {"train.py": f"import torch\n{sets_variable}"})
    assert prepare(tmp_path, preload=("torch",), job=derived)
    with pytest.raises(MisuseError, match="too late for what was preloaded"):
        prepare(tmp_path, preload=with_compiler, job=derived)

    write_files(tmp_path, {"train.py": f"{sets_variable}import torch"})
    assert prepare(tmp_path, preload=("torch",))  # The user has asked for this preload.
    with pytest.raises(MisuseError, match="too late for what was preloaded"):
        prepare(tmp_path, preload=("torch",), job=derived)


def test_an_edit_that_keeps_the_size_and_the_second_is_loaded(tmp_path):
    write_files(tmp_path, {"train.py": "import loss", "loss.py": "KL = 0.1"})
    path = tmp_path / "loss.py"
    py_compile.compile(path, invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    before = path.stat()
    path.write_text("KL = 0.2")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    def load() -> float:
        names = {}
        exec(SourceFileLoader("loss", str(path)).get_code("loss"), names)
        return names["KL"]

    assert load() == 0.1
    prepare(tmp_path)
    assert load() == 0.2


def test_copies_must_agree_on_the_machines_that_have_them():
    hashes = {"h1": {"/a.py": "new", "/b.py": "new"}, "h2": {"/a.py": "new"}, "laptop": {}}
    assert describe_different_copies(hashes) == ""
    hashes["h2"]["/b.py"] = "old"
    assert describe_different_copies(hashes).startswith("/b.py differs between h1 and h2")
