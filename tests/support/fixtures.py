"""Fixtures for tests that start real jobs. `tests/conftest.py` offers them to every folder."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.job import ROOT, Job


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str, str], Path]:
    """`write("train.py", text)`: a file in the job's working directory, dedented."""

    def write(name: str, text: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text).lstrip("\n"))
        return path

    return write


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Callable[..., Job]]:
    """`launch(*options, **settings) -> Job`; whatever is left of the jobs at the end is killed."""
    jobs: list[Job] = []

    def launch(*options: str | Path, **settings: Any) -> Job:
        jobs.append(Job(options, cwd=tmp_path, **settings))
        return jobs[-1]

    yield launch
    for job in jobs:
        job.close()


@pytest.fixture
def shell(tmp_path: Path) -> Callable[..., str]:
    """`shell(script, code=0)`: what bash prints on both streams.

    It runs in the test's folder, which is its home, too.
    """

    def shell(script: str, code: int = 0, timeout: float = 170) -> str:
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        env = os.environ | {
            "PATH": path,
            "HOME": str(tmp_path),
            "TMPDIR": str(tmp_path),
            "PYTHONPATH": str(ROOT),
        }
        streams = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
        }
        argv = ["bash", "-ec", textwrap.dedent(script)]
        with subprocess.Popen(
            argv, cwd=tmp_path, env=env, start_new_session=True, **streams
        ) as bash:
            try:
                text = bash.communicate(timeout=timeout)[0].decode(errors="replace")
            except BaseException as interruption:  # A time limit has ended the wait.
                interruption.add_note(_read_output_so_far(bash))
                raise
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(bash.pid, signal.SIGKILL)
        assert bash.returncode == code, text
        return text

    return shell


def _read_output_so_far(process: subprocess.Popen[bytes]) -> str:
    try:
        output = process.communicate(timeout=0.1)[0]
    except subprocess.TimeoutExpired as expired:
        output = expired.output or b""
    return output.decode(errors="replace")
