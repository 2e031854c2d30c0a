"""Cheap imitations of machines that CI does not have: each works, or says why it does not."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from runtime import CheckpointManager
from runtime.processes import tunables

ROOT = Path(__file__).parents[3]

MACOS = """
import os, signal, socket, sys, sysconfig, types
sysconfig.get_config_vars()
del os.sched_getaffinity, socket.SO_PEERCRED, socket.MSG_CMSG_CLOEXEC, signal.SIGRTMIN
vars(os).pop("memfd_create", None)  # conda's Python lacks it already.
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
sys.platform = "darwin"
"""
ON_A_MAC = """
import inspect, runtime
assert "JobBuilder" in dict(inspect.getmembers(runtime))
job = runtime.JobBuilder().role("a").run("sitecustomize.py").build()
for needs_linux in (lambda: runtime.init, job.submit):
    try:
        needs_linux()
    except ImportError as error:
        print(error)
"""
FIPS = """
import hashlib
def refuse(*args, **kwargs):
    raise TypeError("'digest_size' is an invalid keyword argument for openssl_blake2b()")
hashlib.blake2b = hashlib.blake2s = refuse
"""


def run_python(folder: Path, imitation: str, *argv: str) -> subprocess.CompletedProcess[str]:
    (folder / "sitecustomize.py").write_text(imitation)
    env = os.environ | {"PYTHONPATH": str(folder), "HOME": str(folder)}
    command = [sys.executable, *argv]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("command", [("launch", "sitecustomize.py"), ("check",)])
def test_on_macos_a_command_says_in_one_line_that_it_needs_linux(tmp_path, command) -> None:
    done = run_python(tmp_path, MACOS, "-m", "runtime", *command)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "needs Linux" in line


def test_on_macos_checkpoints_can_be_listed(tmp_path) -> None:
    CheckpointManager(tmp_path / "saved").save_sync(b"weights", 1234)
    done = run_python(tmp_path, MACOS, "-m", "runtime", "ckpt", "ls", "saved")
    assert "1234" in done.stdout, done.stderr


def test_on_macos_a_job_can_be_built_but_not_run(tmp_path) -> None:
    done = run_python(tmp_path, MACOS, "-c", ON_A_MAC)
    assert done.stdout.count("needs Linux") == 2, done.stderr


def test_a_launch_works_in_fips_mode(tmp_path) -> None:
    (tmp_path / "train.py").write_text("import runtime\nruntime.barrier('ready')\n")
    done = run_python(tmp_path, FIPS, "-m", "runtime.launch", "--log-dir", "logs", "train.py")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("size", [2 << 20, 512 << 20, None])
@pytest.mark.parametrize("said", ["", "a=1", "glibc.malloc.hugetlb=2"])
def test_a_remote_shell_decides_on_huge_pages_as_its_agent_will(
    tmp_path, monkeypatch, size, said
) -> None:
    if size:
        (tmp_path / "size").write_text(f"{size}\n")
    monkeypatch.setattr(tunables, "_HUGE_PAGE_SIZE_FILE", str(tmp_path / "size"))
    read_without_cache = tunables._read_huge_page_bytes.__wrapped__
    monkeypatch.setattr(tunables, "_read_huge_page_bytes", read_without_cache)
    env = tunables.select_own_tunables({tunables.NAME: said})
    script = tunables.make_tunables_script(env) + f'printf %s "${tunables.NAME}"'
    value = subprocess.check_output(["sh", "-c", script], env=os.environ | env, text=True)
    assert {tunables.NAME: value} == tunables.make_tunables(env)


PIP = """
pip() {
    case $1 in
    show) grep -q '^torch==' installed ;;
    list) cat installed ;;
    install) cat "$4" ;;
    esac
}
"""


@pytest.mark.parametrize(
    ("installed", "pinned"),
    [
        ("numpy==2.0\ntorchdata==0.11\n", "our pins\n"),
        ("numpy==2.0\ntorch==2.9.0a0+nv25.10\ntorchdata==0.11\n", "torch==2.9.0a0+nv25.10\n"),
    ],
)
def test_the_dockerfile_pins_the_torch_of_its_base_image(tmp_path, installed, pinned) -> None:
    recipe = (ROOT / "examples/clusters/Dockerfile").read_text().replace("\\\n", "")
    (step,) = re.findall(r"(?m)^RUN (.*pip .*)$", recipe)
    (tmp_path / "installed").write_text(installed)
    (tmp_path / "constraints.txt").write_text("our pins\n")
    script = PIP + step.replace("/src", ".")
    assert subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True) == pinned
