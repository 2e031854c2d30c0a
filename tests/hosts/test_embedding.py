"""The runtime inside torchrun, srun and mpirun on two hosts."""

from __future__ import annotations

import os
import shutil
import sys

import pytest

from tests.support.embedded_script import PLAIN, TORCHRUN, Write
from tests.support.hosts import Hosts
from tests.support.needs import need


@pytest.mark.timeout(480)  # torch is imported eight times
def test_two_restarts_in_a_row_on_two_nodes_of_torchrun(hosts: Hosts, write: Write) -> None:
    """Only the node whose rank died counts the restart, and the store still has the keys of all
    earlier rounds.
    """
    script = write(
        "train.py",
        """
        import os, signal, sys
        from pathlib import Path
        import torch, torch.distributed as dist

        deaths = Path(sys.argv[1])
        attempt = len(list(deaths.iterdir()))

        def group():
            dist.init_process_group("gloo")
            ones = torch.ones(1)
            dist.all_reduce(ones)
            assert ones.item() == 2

        if attempt == 1:
            group()
        """
        + PLAIN.replace("\n    ", "\n        ")
        + """
        if attempt == 2:
            group()
            barrier("grouped", timeout=20)  # or the other may fail in its part of `group`
        if attempt < 2:
            if me.rank == (1, 0)[attempt]:
                (deaths / str(attempt)).touch()
                os._exit(1) if attempt == 1 else os.kill(os.getpid(), signal.SIGKILL)
            signal.pause()
        print("DONE", me.rank, me.restart_count, flush=True)
        """,
    )
    words = (
        *("--nnodes=2", "--nproc-per-node=1", "--max-restarts=2", "--monitor-interval=0.3"),
        *("--rdzv-backend=c10d", "--rdzv-endpoint=host1:29400", "--rdzv-id=x"),
    )
    deaths = script.with_name("deaths")
    deaths.mkdir()
    outputs = [script.with_name(name) for name in ("host1", "host2")]
    # The second: see docs/from-torchrun.md
    env = {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    started = []
    for output in outputs:
        with output.open("wb") as file:
            argv = (*TORCHRUN, *words, script, deaths)
            started.append(hosts.popen(output.name, *argv, stdout=file, stderr=file, env=env))
    codes = [process.wait(400) for process in started]
    text = "".join(output.read_text() for output in outputs)
    assert codes == [0, 0], text
    results = [line for line in text.splitlines() if line.startswith("RESULT")]
    assert results == ["RESULT [0, 1] host1 host2"] * 3
    done = [line.split() for line in text.splitlines() if line.startswith("DONE")]
    assert sorted(rank for _, rank, _ in done) == ["0", "1"]
    assert sum(int(count) for _, _, count in done) == 2, done  # each death at its own node
    hosts.assert_empty()
    for host in ("host1", "host2"):
        assert not hosts.path(host, f"/tmp/runtime-{os.getuid()}").exists()


def test_mpirun_on_two_hosts_needs_nothing(hosts: Hosts, write: Write) -> None:
    need(shutil.which("mpirun"), "openmpi-bin")
    script = write("train.py", PLAIN)
    words = ("mpirun", "--allow-run-as-root", "--host", "host1,host2", "-n", "2")
    told = ("-x", "OMP_NUM_THREADS=1", "-x", "PYTHONPATH")
    done = hosts.exec("host1", *words, *told, sys.executable, script, timeout=120)
    assert "RESULT [0, 1] host1 host2" in done.stdout.splitlines(), done.stdout + done.stderr
    hosts.assert_empty()
