"""Checking a machine, starting a job, and each way in which a job can end."""

import json
import re
import sys

from tests.support.processes import is_alive
from tests.support.programs import simple_role

NOT_CORE = (
    r"runtime\.(as_ray|check|checkpoint|cluster|coordinator|dashboard|dataflow|datasets|weights)\b"
    r"|runtime\.(integrations|queues|control\.shard_leases)\b"
    r"|(boto3|numpy|psutil|torch)\b"
)

WAIT_FOR_EVER = """
    import time

    def main():
        print("in the loop", flush=True)
        time.sleep(600)
"""


def test_a_script_for_torchrun_forms_its_process_group(write, run_job):
    write(
        "train.py",
        """
        import torch
        import torch.distributed as dist

        dist.init_process_group("gloo")
        total = torch.tensor(dist.get_rank() + 1)
        dist.all_reduce(total)
        print("sum", int(total))
        dist.destroy_process_group()
        """,
    )
    output = run_job("--nproc-per-node", "2", "train.py")
    assert sorted(output.splitlines()) == ["[default 0] sum 3", "[default 1] sum 3"]


def test_a_plain_launch_loads_only_the_core(write, launch):
    write("train.py", "import colorsys, runtime\nruntime.members()\n")
    # Each process of the launch then names on its standard error every module that it imports.
    job = launch("--nproc-per-node", "2", "train.py", env={"PYTHONVERBOSE": "1"})
    assert job.wait(120) == 0, job.describe()
    imports = re.findall(r"import '([\w.]+)'", job.err)

    assert [name for name in imports if re.match(NOT_CORE, name)] == []
    assert imports.count("runtime.launcher.run") == 1
    assert imports.count("runtime.agent.process") == 1
    assert imports.count("colorsys") == 2, "each worker imports this itself"
    assert imports.count("runtime.control.public") == 1, "the zygote imports this for all workers"
    assert imports.count("runtime.calls.endpoint") == 1, "the zygote inherits this from the agent"


def test_a_job_that_does_not_use_the_package_gets_little_of_it(write, launch):
    write("remote_call.py", "def on_request():\n    pass\n")
    write(
        "train.py",
        """
        import sys
        import remote_call

        remote_call.on_request()
        assert sum(name.startswith("runtime") for name in sys.modules) <= 120
        assert "asyncio" not in sys.modules
        """,
    )
    job = launch("--nproc-per-node", "2", "train.py", env={"PYTHONVERBOSE": "1"})
    assert job.wait(120) == 0, job.describe()
    assert "import 'zmq'" not in job.err


def test_a_crash_ends_the_job_and_is_named(write, launch):
    write(
        "train.py",
        """
        import os
        import time

        if os.environ["RANK"] == "1":
            raise ValueError("the loss is nan")
        time.sleep(600)
        """,
    )
    job = launch("--nproc-per-node", "2", "--max-restarts", "0", "train.py")
    assert job.wait(120) == 1, job.describe()
    last_screen = job.err.partition("══ job")[2]
    assert "ValueError: the loss is nan" in last_screen
    job.assert_nothing_left(within=30)


def test_all_ranks_restart_after_one_is_killed(write, run_job):
    write(
        "train.py",
        """
        import os
        import signal

        import runtime

        attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
        if attempt == "0" and os.environ["RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        if attempt == "0":
            signal.pause()
        runtime.barrier("both are back")
        print("attempt", attempt)
        """,
    )
    output = run_job("--nproc-per-node", "2", "--max-restarts", "1", "train.py")
    assert sorted(output.splitlines()) == ["[default 0] attempt 1", "[default 1] attempt 1"]


def test_ctrl_c_ends_the_job_and_leaves_nothing(write, launch):
    write("work.py", WAIT_FOR_EVER)
    write("job.toml", simple_role("work:main", total=2))
    job = launch("--job", "job.toml", terminal=True)
    job.wait_for_text("in the loop", count=2, timeout=120)
    job.press_ctrl_c()
    assert job.wait(120) == 130, job.describe()
    job.assert_nothing_left(within=30)


def test_a_detached_job_is_seen_read_and_stopped(write, shell, tmp_path):
    write("work.py", WAIT_FOR_EVER)
    write("job.toml", simple_role("work:main", total=2))
    # The test's folder is the home folder, so the commands see no other job.
    shell("""
        peer-runtime launch --detach --job job.toml
        trap 'peer-runtime stop' EXIT
        until peer-runtime logs > logs.txt && [ "$(grep -c 'in the loop' logs.txt)" = 2 ]; do
            sleep 0.2
        done
        peer-runtime status --json > running.json
    """)
    running = json.loads((tmp_path / "running.json").read_text())
    pids = [worker["pid"] for worker in running["roles"]["worker"]]
    assert len(pids) == 2
    assert not any(map(is_alive, pids))


def test_workers_of_two_agents_call_each_other(write, run_job):
    write(
        "work.py",
        """
        import runtime

        @runtime.rpc
        def get_host():
            return runtime.current_worker().actor_info.host

        def main():
            hosts = runtime.RoleGroup("worker").call("get_host").result()
            print("hosts", *hosts)
            runtime.barrier("asked")
        """,
    )
    write("job.toml", simple_role("work:main", total=2))
    hosts = {"PRETENDED_HOSTS": "left:1,right:1"}
    output = run_job("--job", "job.toml", program="tests.support.several", env=hosts)
    assert output.count("hosts left right") == 2


def test_ranks_of_torchrun_call_each_other(write, shell):
    write(
        "train.py",
        """
        import runtime

        rank = runtime.init().actor_info.rank

        @runtime.rpc
        def get_rank():
            return rank

        runtime.barrier("exported")
        if rank == 0:
            print("ranks", runtime.RoleGroup("default").call("get_rank").result())
        runtime.barrier("asked")
        """,
    )
    output = shell("torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 train.py")
    assert "ranks [0, 1]" in output


def test_the_check_of_this_machine_passes(shell):
    table = shell("peer-runtime check")
    assert re.search(r"^call +ok ", table, re.MULTILINE), table
    assert re.search(r"^checkpoint +ok ", table, re.MULTILINE), table


def test_a_trainer_that_calls_torchrun_gets_ours(write, shell):
    write(
        "train.py", "import os, sys\nprint(os.environ['RUNTIME_ACTOR'], sys.prefix, *sys.argv[1:])"
    )
    output = shell("""
        export PATH=$(peer-runtime torchrun-path):$PATH
        torchrun --nnode=1 --nproc_per_node 2 --role gpu-17: train.py '--rank=${local_rank}'
    """)
    assert f"[gpu-17:1]:default-1 {sys.prefix} --rank=1" in output
