"""Hosts and nodes that do not belong to a job: another version, another program, another user."""

import sys

import pytest

from runtime.base.version import VERSION
from tests.support.hosts_job import HostsJob
from tests.support.job import ROOT

WAITS = """
import os, time
print("rank", os.environ["RANK"], flush=True)
while not os.path.exists(os.path.dirname(__file__) + "/enough"):
    time.sleep(0.05)
"""


@pytest.fixture(autouse=True)
def later_version_on_host2(hosts, tmp_path):
    (tmp_path / "version.py").write_text(
        (ROOT / "runtime" / "base" / "version.py").read_text().replace(f'"{VERSION}"', '"99.0.0"')
    )
    hosts.mount("host2", tmp_path / "version.py", ROOT / "runtime" / "base" / "version.py")
    # Its compiled file must not be written where the other hosts find it.
    compiled = ROOT / "runtime" / "base" / "__pycache__"
    compiled.mkdir(exist_ok=True)
    (tmp_path / "compiled").mkdir()
    hosts.mount("host2", tmp_path / "compiled", compiled)


def test_only_a_node_that_means_the_job_gets_in(hosts, tmp_path):
    for name in ("train.py", "other.py"):
        (tmp_path / name).write_text(WAITS)
    options = {"cwd": tmp_path, "env": {"HOME": str(tmp_path)}, "timeout": 90}
    meet = ["--nnodes", "2", "--rdzv-endpoint", "host1:29400"]

    def read_refusal(host, *words):
        done = hosts.python(host, "-m", "runtime", *words, check=False, **options)
        assert done.returncode != 0
        return done.stdout + done.stderr

    said = read_refusal("host1", "launch", "--hosts", "host1,host2", "train.py")
    assert f"host host2: versions differ: {sys.executable} there has peer-runtime 99.0.0" in said
    assert f"the launcher has {VERSION}" in said

    first = HostsJob(hosts, *meet, "--rdzv-id", "j", tmp_path / "train.py", cwd=tmp_path)
    try:
        said = read_refusal("host2", "launch", *meet, "train.py")
        assert f"host1:29400 has peer-runtime {VERSION}, but this machine has 99.0.0" in said
        assert "host3 runs the program 'other'" in read_refusal(
            "host3", "launch", *meet, "other.py"
        )
        elsewhere = {"cwd": tmp_path, "env": {"HOME": str(tmp_path / "other")}, "check": False}
        (tmp_path / "other").mkdir()
        stranger = hosts.python("host4", "-m", "runtime", "launch", *meet, "train.py", **elsewhere)
        assert "need the same RUNTIME_JOB_KEY" in stranger.stderr
        for command in ("status", "join"):
            said = read_refusal("host2", command, "j")
            assert f"job j on host1 has peer-runtime {VERSION}" in said
            assert "99.0.0" in said

        (tmp_path / "enough").touch()
        words = ["-m", "runtime", "launch", *meet, "--rdzv-id", "j", tmp_path / "other.py"]
        assert "rank 1" in hosts.python("host3", *words, **options).stdout
        assert first.wait(60) == 0, first.describe()
        assert first.err.count("was refused") == 2
    finally:
        first.close()
