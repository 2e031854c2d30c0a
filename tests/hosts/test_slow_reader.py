"""A job on other hosts ends as it really ended, however late its output is read."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.hosts import Hosts

PROGRAM = """
import itertools, os, pathlib, sys
rank = os.environ["RANK"]
for number in range(280) if sys.argv[1] == "fails" else itertools.count():
    print(number, "word " * 2000, flush=True)
    if number == 150:
        pathlib.Path(f"printing.{rank}").touch()
import runtime
runtime.barrier("printed")
sys.exit(3 * int(rank))
"""


@pytest.mark.parametrize(
    ("ending", "is_read", "code"),
    [("fails", True, 3), ("is stopped", True, 143), ("is stopped", False, 143)],
)
def test_the_exit_code_and_the_last_lines_do_not_depend_on_the_reader(
    hosts: Hosts, tmp_path: Path, ending: str, is_read: bool, code: int
) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    place = {"cwd": tmp_path, "env": {"HOME": str(tmp_path)}}
    options = ["--hosts", "host2,host3", "--name", "chatty", "--log-dir", tmp_path / "logs"]
    argv = [sys.executable, "-m", "runtime.launch", *options, "train.py", ending]
    launcher = hosts.popen("host1", *argv, stdout=subprocess.PIPE, **place)

    def wait_for(*names: str) -> None:
        while not all((tmp_path / name).exists() for name in names):
            assert launcher.poll() is None
            time.sleep(0.05)

    wait_for("printing.0", "printing.1")
    if ending == "is stopped":
        hosts.python("host1", "-m", "runtime", "stop", "chatty", timeout=60, **place)
    wait_for("logs/latest/outcome.json")

    if is_read:
        out, _ = launcher.communicate(timeout=60)
        for rank in (0, 1):
            log = tmp_path / f"logs/latest/attempt_0/default/{rank}/stdout.log"
            prefix = f"[default {rank} host{rank + 2}] ".encode()
            shown = [line for line in out.splitlines() if line.startswith(prefix)]
            assert shown == [prefix + line for line in log.read_bytes().splitlines()]
    assert launcher.wait(60) == code
    launcher.stdout.close()
    hosts.assert_empty()
