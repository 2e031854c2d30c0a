"""`peer-runtime debug` with ranks on other hosts."""

import re
import subprocess
import sys
import time

from tests.hosts.away import Away

PROGRAM = """
import os, runtime
runtime.init()
loss = float("nan") if os.environ["RANK"] == "1" else 0.5
breakpoint()
open(f"loss-{os.environ['RANK']}", "w").write(str(loss))
"""


def mend_the_nan(hosts, host, folder, *job):
    """Wait for both ranks, change the value of the last one, and let the job finish."""
    argv = (sys.executable, "-m", "runtime", "debug", *job)
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}

    def type_lines(lines):
        prompt = hosts.popen(host, *argv, env={"HOME": str(folder)}, text=True, **streams)
        shown, _ = prompt.communicate(lines, timeout=90)
        assert prompt.returncode == 0, shown
        return shown

    while "default-[0-1] (Pdb) " not in (shown := type_lines("p loss\n")):
        time.sleep(0.2)
    assert "default-0: 0.5\ndefault-1: nan\n" in shown
    assert "ended" in type_lines("select 1\nloss = 0.25\nselect all\nc\n")
    assert (folder / "loss-0").read_text() == "0.5"


def test_a_value_is_changed_in_a_detached_job(hosts, tmp_path):
    options = ("--hosts", "host2,host3", "--nproc-per-node", "1", "-x", "RUNTIME_PDB=1")
    Away(hosts, tmp_path).detach(PROGRAM, *options)
    mend_the_nan(hosts, "host1", tmp_path)
    assert (tmp_path / "loss-1").read_text() == "0.25"


def test_a_value_is_changed_in_ranks_of_another_launcher(hosts, tmp_path):
    (tmp_path / "t.py").write_text(PROGRAM)
    ranks = []
    for rank in range(2):
        env = {"RANK": str(rank), "LOCAL_RANK": "0", "GROUP_RANK": str(rank)}
        env |= {"WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none", "RUNTIME_PDB": "1"}
        env |= {"MASTER_ADDR": "host1", "MASTER_PORT": "29500", "HOME": str(tmp_path)}
        argv = (f"host{1 + rank}", sys.executable, "t.py")
        ranks.append(hosts.popen(*argv, cwd=tmp_path, env=env, stderr=subprocess.PIPE, text=True))

    hint = next(line for line in ranks[0].stderr if "waiting in pdb" in line)
    folder, host = re.search(r"`peer-runtime debug (\S+)` on (\S+)", hint).groups()
    mend_the_nan(hosts, host, tmp_path, folder)
    for rank in ranks:
        _, errors = rank.communicate(timeout=60)
        assert rank.returncode == 0, errors
    assert (tmp_path / "loss-1").read_text() == "0.25"
