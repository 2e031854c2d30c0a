"""What a fresh interpreter imports."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.job import ROOT


def run(code: str) -> subprocess.CompletedProcess[str]:
    """Run it in a fresh interpreter."""
    return subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )


def imported_by(statement: str) -> set[str]:
    """The modules that a fresh interpreter has after `statement`."""
    done = run(f"import sys, json\n{statement}\nprint(json.dumps(sorted(sys.modules)))")
    assert done.returncode == 0, done.stderr
    return set(json.loads(done.stdout.splitlines()[-1]))


HEAVY = {"cryptography", "torch", "zmq", "numpy", "boto3", "msgpack", "psutil", "xxhash"}


def test_importing_the_package_imports_nothing_heavy() -> None:
    assert not imported_by("import runtime") & (HEAVY | {"asyncio"})


def test_the_launcher_plans_without_anything_heavy() -> None:
    statement = (
        "from runtime.launcher.prepare import prepare_plan\n"
        "from runtime.launcher.command_line.options import parse_options\n"
        "from runtime.plan.plan import Facts\n"
        "prepare_plan(parse_options(['t.py'], {}), Facts('j'))"
    )
    unneeded = {"argparse", "importlib.metadata", "tomllib", "difflib", "subprocess", "asyncio"}
    assert not imported_by(statement) & (HEAVY | unneeded)


def test_the_agent_never_imports_torch() -> None:
    assert not imported_by("import runtime.agent.process") & {"torch", "numpy", "boto3"}


def test_nothing_is_imported_that_files_alone_do_not_need() -> None:
    code = "import sys, runtime.cli; sys.exit(bool({'zmq', 'torch', 'numpy'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("code", "absent"),
    [
        ("import runtime", ("torch", "zmq", "asyncio", "msgpack", "numpy", "boto3")),
        ("from runtime import rpc, current_worker", ("torch", "zmq", "asyncio", "numpy")),
        ("import runtime.worker.node", ("torch", "zmq", "numpy", "boto3")),
        ("import runtime.worker.watcher.thread", ("runtime.base.waits",)),
    ],
)
def test_importing_stays_cheap(code: str, absent: tuple[str, ...]) -> None:
    check = f"{code}\nimport sys\nprint([n for n in {absent!r} if n in sys.modules])"
    done = subprocess.run(
        [sys.executable, "-c", check], capture_output=True, text=True, check=True, timeout=30
    )
    assert done.stdout == "[]\n"


def test_the_codec_imports_neither_torch_nor_numpy() -> None:
    code = (
        "import sys; from runtime.wire import codec; e = codec.encode([1, {2}, 'x', ValueError()]);"
        "codec.decode(*e); print('torch' in sys.modules, 'numpy' in sys.modules)"
    )
    out = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert out.stdout.split() == ["False", "False"]
