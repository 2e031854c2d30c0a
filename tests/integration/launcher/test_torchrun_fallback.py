"""Our command `torchrun` leaves to torch's what it cannot run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from runtime import launcher
from runtime.launcher.command_line.torchrun_fallback import is_left_to_torch


@pytest.mark.parametrize(
    "option", ["--print-completion bash", "--nproc-per-node xpu", "--rdzv-backend etcd"]
)
def test_our_torchrun_hands_a_line_that_we_refuse_to_the_next_one(option, tmp_path):
    stand_in = Path(launcher.__file__).parent / "torchrun-path" / "torchrun"
    (tmp_path / "links").mkdir()
    (tmp_path / "links" / "torchrun").symlink_to(stand_in)
    (tmp_path / "torchrun").write_text('#!/bin/sh\necho "$@"\nexit 7\n')
    (tmp_path / "torchrun").chmod(0o755)
    env = {**os.environ, "PATH": f"{stand_in.parent}:{tmp_path}/links:{tmp_path}"}

    argv = [sys.executable, "-m", "runtime.launch", "--as-torchrun", *option.split(), "t.py"]
    process = subprocess.run(argv, env=env, capture_output=True, text=True)
    assert (process.returncode, process.stdout) == (7, f"{option} t.py\n")
    (line,) = process.stderr.splitlines()
    assert f"{tmp_path}/torchrun takes over" in line
    assert option.split()[0] in line


@pytest.mark.parametrize(
    ("line", "env", "is_handed_over"),
    [
        ("--nproc-per-node xpu -r 3 -m train --hang-timeout 5", {}, True),
        ("--nproc-per-node xpu t.py", {"RUNTIME_HANG_TIMEOUT": "60"}, True),
        ("t.py", {"PET_NPROC_PER_NODE": "xpu"}, True),
        ("--hang-timeout soon t.py", {}, False),
        ("--hang-timeout --nnodes 1 t.py", {}, False),
        ("--on_hang=restart t.py", {}, False),
        ("-q --nproc-per-node xpu t.py", {}, False),
        ("t.py", {"RUNTIME_HANG_TIMEOUT": "soon"}, False),
        ("t.py", {"RUNTIME_ON_HANG": "restart"}, False),
        ("--nproc-per-node xpu t.py", {"RUNTIME_HANG_TIMEOUT": "soon"}, False),
    ],
)
def test_a_mistake_in_our_own_settings_is_not_left_to_torch(line, env, is_handed_over):
    assert is_left_to_torch(line.split(), env) == is_handed_over
