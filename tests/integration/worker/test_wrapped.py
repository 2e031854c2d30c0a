"""Real Pythons behind a shell script: what they see of the watcher, and how they end."""

import json
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import MISSING, fields, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from runtime.agent.exits import add_exit_note
from runtime.agent.inspection.inspected import InspectedWorker
from runtime.agent.inspection.wrapped_pythons import explain_unwatched, find_watched_python
from runtime.base.pythons import ROOT
from runtime.control.failures import Death
from runtime.job import Entry
from runtime.plan.worker_spec import WorkerSpec
from runtime.status.report import Outcome, format_failure_box
from tests.support.watchers import fetch_state

START = f"""
import pickle, sys
sys.path.insert(0, {ROOT!r})
from runtime.worker.wrapped import exec_program
exec_program(pickle.loads(bytes.fromhex(sys.argv[1])))
"""


@pytest.fixture
def spec() -> Iterator[WorkerSpec]:
    with tempfile.TemporaryDirectory() as folder:  # A socket needs a short path.
        info = SimpleNamespace(name="w-0")
        required = [field.name for field in fields(WorkerSpec) if field.default is MISSING]
        values = {"info": info, "address": f"ipc://{folder}/0"}
        yield WorkerSpec(**dict.fromkeys(required) | values)


def start(spec: WorkerSpec, folder: Path, script: str, source: str) -> subprocess.Popen[str]:
    (folder / "train.py").write_text(source)
    spec = replace(spec, entry=Entry("program", "sh", ("-c", script)))
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.Popen(
        [sys.executable, "-c", START, pickle.dumps(spec).hex()],
        cwd=folder,
        env=env | {"PY": sys.executable},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_the_program_is_watched_after_a_helper_and_sees_its_own_world(spec, tmp_path) -> None:
    (tmp_path / "own").mkdir()
    (tmp_path / "own/sitecustomize.py").write_text("MARK = 'own'")
    (tmp_path / "runtime.py").write_text("MARK = 'own'")
    source = """\
import json, os, runtime, sitecustomize
ours = [name for name in ("RUNTIME_WATCHED_SPEC", "RUNTIME_HOOK_LEAVES_GAP") if name in os.environ]
seen = [os.getpid(), os.environ["PYTHONPATH"], sitecustomize.MARK, runtime.MARK, ours]
print(json.dumps(seen), flush=True); input()
"""
    script = '$PY -c "import os; os._exit(1)"; PYTHONPATH=$PYTHONPATH:own $PY train.py; true'
    with start(spec, tmp_path, script, source) as shell:
        pid, *seen = json.loads(shell.stdout.readline())
        worker = InspectedWorker(replace(spec, entry=Entry("program", "sh")), shell.pid, 0.0)
        python = find_watched_python(worker)
        frame = fetch_state(python.spec).stacks[0].frames[0]
        shell.communicate("\n")
    assert seen == [":own", "own", "own", []]
    assert (python.pid, Path(frame.file).name, frame.line) == (pid, "train.py", 4)
    assert find_watched_python(worker) is worker


@pytest.mark.parametrize(
    ("line", "is_watched"),
    [("PYTHONPATH=${PYTHONPATH:-src}", False), ("PYTHONPATH=src${PYTHONPATH:+:$PYTHONPATH}", True)],
)
def test_a_script_builds_the_same_path_as_without_us(spec, tmp_path, line, is_watched) -> None:
    (tmp_path / "env.sh").write_text(f"export {line}")
    source = "import os; print(os.environ['PYTHONPATH'], flush=True); input()"
    with start(spec, tmp_path, ". ./env.sh; $PY train.py", source) as shell:
        path = shell.stdout.readline()
        worker = InspectedWorker(replace(spec, entry=Entry("program", "sh")), shell.pid, 0.0)
        python = find_watched_python(worker)
        shell.communicate("\n")
    assert path == "src\n"
    assert (python is not worker) == is_watched


@pytest.mark.parametrize(
    ("clean_up", "cause"),
    [
        ("os._exit(3)", "cause      KeyError: 'label'\nthen       exit code 3"),
        ("sys.exit(3)", "cause      KeyError: 'label'\nthen       exit code 3"),
        ("1 / 0", "began with KeyError: 'label', at train.py:3"),
        ("raise RuntimeError('Connection closed by peer')", "cause      KeyError: 'label'"),
    ],
)
def test_no_finally_hides_the_first_error(spec, tmp_path, clean_up, cause) -> None:
    source = f"import os, sys\ntry:\n    {{}}['label']\nfinally:\n    {clean_up}\n"
    with start(spec, tmp_path, "exec $PY train.py", source) as shell:
        code = shell.wait()
    death = add_exit_note(Death("w-0", "w", 0, pid=7, code=code), spec.address)
    box = format_failure_box(Outcome(code, "failed", failures=(death,)))
    assert cause in box
    assert 'train.py", line 3' in box
    assert not death.is_consequence


@pytest.mark.parametrize(
    ("source", "is_cause"), [("pass", True), ("import os; os.kill(os.getpid(), 9)", False)]
)
def test_an_earlier_error_is_not_the_cause_of_a_kill(spec, tmp_path, source, is_cause) -> None:
    (tmp_path / "earlier.py").write_text("{}['label']")
    with start(spec, tmp_path, "$PY earlier.py; $PY train.py && exit 1", source) as shell:
        code = shell.wait()
    death = add_exit_note(Death("w-0", "w", 0, pid=7, code=code), spec.address)
    box = format_failure_box(Outcome(code, "failed", failures=(death,)))
    assert ("KeyError" in box) == is_cause


@pytest.mark.parametrize(
    ("script", "words"),
    [
        ("$PY train.py", ""),
        ("$PY -I train.py", "runs no Python that can be watched"),
        ("TORCHELASTIC_RUN_ID=other $PY train.py; true", "through torch's torchrun"),
    ],
)
def test_a_program_that_cannot_be_watched_is_explained(spec, tmp_path, script, words) -> None:
    spec = replace(spec, entry=Entry("program", "sh"), env={})
    with start(spec, tmp_path, script, "print(flush=True); input()") as process:
        process.stdout.readline()
        warning = explain_unwatched(InspectedWorker(spec, process.pid, 0.0))
        process.communicate("\n")
    assert words in warning
    assert bool(warning) == bool(words)
