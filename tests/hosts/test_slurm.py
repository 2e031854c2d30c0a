"""The ways to launch a job under Slurm. `test_slurm_endings.py` has the ways in which it ends."""

import re

import pytest

from tests.support import http_server
from tests.support.checking import PATIENT, Report
from tests.support.driving import PRELUDE
from tests.support.embedded_script import PLAIN
from tests.support.testbed.slurm import cluster, testbed
from tests.support.testbed.slurm_programs import SHOW_GPU, list_used_gpus
from tests.support.testbed.waiting import wait_for

__all__ = ["cluster", "testbed"]

LAUNCH = "peer-runtime launch"
HELLO = """
    import os, socket
    slurm = sorted(name for name in os.environ if name.startswith("SLURM_PROC"))
    print(os.environ["RANK"], socket.gethostname(), os.environ["WORLD_SIZE"], *slurm)
"""
WAITING = "import time\nprint('up', flush=True)\ntime.sleep(600)\n"
ON_TWO = ["0 host2 2", "1 host3 2"]
ON_THREE = ["0 host2 3", "1 host3 3", "2 host4 3"]


@pytest.fixture(autouse=True)
def _programs(write):
    write("hello.py", HELLO)
    write("show_gpu.py", SHOW_GPU)
    write("waits.py", WAITING)


def ranks(out):
    return sorted(re.findall(r"(?m)^\[[^\]]*\] (.*)", out))


# GPUs, CPUs and memory


def test_each_rank_of_a_batch_script_has_its_own_gpu(cluster):
    output = cluster.run_batch(f"-N3 --gpus=a100:10 -c4 --wrap 'exec {LAUNCH} show_gpu.py'")
    assert list_used_gpus(output) == "host2:0,1,2,3 host3:0,1,2,3 host4:0,1"


def test_the_ranks_under_salloc_leave_the_gpus_of_another_job_alone(cluster):
    other_job = cluster.submit("-w host2 --gpus=3 --wrap 'sleep 600'")
    cluster.wait_for_state(other_job, "RUNNING")
    output = cluster.run(f"salloc -N2 -w host[2-3] --gpus=5 {LAUNCH} show_gpu.py")
    assert list_used_gpus(output) == "host2:3 host3:0,1,2,3"


def test_launchers_in_tasks_that_are_bound_to_one_gpu_use_all(cluster):
    srun = "srun -N2 -w host[2-3] --ntasks-per-node=2 --gpus-per-task=1"
    assert list_used_gpus(cluster.run(f"{srun} {LAUNCH} show_gpu.py")) == "host2:0,1 host3:0,1"


def test_a_mask_of_the_script_holds_on_its_node_and_is_warned_of_for_the_others(cluster):
    script = f"CUDA_VISIBLE_DEVICES=1 {LAUNCH} show_gpu.py"
    output = cluster.run_batch(f"-N2 -w host[2-3] --gpus-per-node=2 --wrap 'exec env {script}'")
    assert list_used_gpus(output) == "host2:1 host3:0,1"
    assert "CUDA_VISIBLE_DEVICES=1 has no effect on host3" in output

    advised = f"salloc -N2 -w host[2-3] --gpus-per-node=2 {LAUNCH} -x CUDA_VISIBLE_DEVICES=1"
    assert list_used_gpus(cluster.run(f"{advised} show_gpu.py")) == "host2:1 host3:1"


SHOW_STEP = """
    import os, re, subprocess
    step = "{SLURM_JOB_ID}.{SLURM_STEP_ID}".format_map(os.environ)
    description = subprocess.getoutput(f"scontrol show step {step}")
    print(re.search(r"TRES=(cpu=\\d+).*(mem=\\w+)", description).expand(r"\\1 \\2"))
    print(os.environ["SLURM_CPUS_PER_TASK"], os.environ["SLURM_MEM_PER_CPU"])
"""


def test_agents_have_their_whole_node_whatever_srun_would_inherit(cluster, write):
    write("show_step.py", SHOW_STEP)
    inherited = "SLURM_MEM_PER_NODE=9000 SLURM_HINT=nomultithread SRUN_OUTPUT=x SLURM_DEBUG=2"
    salloc = f"salloc -Q -w host2 --ntasks-per-node=2 -c2 --mem-per-cpu=400 env {inherited}"
    output = cluster.run(f"{salloc} SRUN_CPUS_PER_TASK=1 {LAUNCH} -n 1 show_step.py")
    assert ranks(output) == ["2 400", "cpu=4 mem=1600M"]


def test_a_step_that_stays_pending_fails_with_slurms_reason(cluster, write):
    # This asks for the whole node, of which the script's first step has a part.
    write("srun", '#!/bin/bash\nexec /usr/bin/srun "${@/--overlap/--whole}"\n').chmod(0o755)
    first_step = "/usr/bin/srun sh -c 'touch busy; sleep 600' &"
    wait = "until [ -e busy ]; do sleep 0.1; done"
    write("job.sh", f"{first_step} {wait}; {LAUNCH} --connect-timeout 10 hello.py")
    output = cluster.run("salloc -w host2 bash job.sh", check=False)
    assert re.search(r"host2: Unable to create step for job \d+: Requested nodes are busy", output)


# What runs


RAY_PROGRAM = """
    import socket
    import ray

    @ray.remote
    class Locator:
        def locate(self):
            return socket.gethostname()

    group = ray.util.placement_group([{"CPU": 1}] * 3, strategy="STRICT_SPREAD")
    actors = [
        Locator.options(placement_group=group, placement_group_bundle_index=index).remote()
        for index in range(3)
    ]
    print(*sorted(ray.get([actor.locate.remote() for actor in actors])))
"""


@pytest.mark.parametrize("before", ["salloc -Q", "srun --ntasks-per-node=1"])
def test_a_ray_program_runs_once_and_its_actors_use_all_nodes(cluster, write, before):
    write("program.py", RAY_PROGRAM)
    output = cluster.run(f"{before} -N3 --gpus-per-node=1 {LAUNCH} --as-ray program.py")
    assert ranks(output) == ["host2 host3 host4"]


def test_a_server_and_its_client_are_one_command(cluster, write):
    write("client.py", http_server.CLIENT)
    write("job.toml", http_server.JOB.replace("ready =", "total = 2\nready ="))
    output = cluster.run(f"salloc -Q -N2 -w host[2-3] {LAUNCH} --job job.toml")
    assert "says llm-0 0" in output
    assert f"is ready at http://{cluster.hosts.address('host3')}:" in output


DRIVE_AND_STOP = """
import subprocess
with runtime.start(SERVICE, log_dir="/tmp/logs") as run:
    run.group("s").call("do", print, "x").result()
    until(lambda: sorted(run.logs()) == ["[s 0 host2] x", "[s 1 host3] x"])
    outside = {name: value for name, value in os.environ.items() if "SLURM" not in name}
    outside["SLURM_MEM_PER_NODE"] = "9000"  # The user's shell is a job with more memory.
    subprocess.run([sys.executable, "-m", "runtime", "stop"], env=outside, check=True)
    assert run.wait(check=False) == 143
"""


def test_a_program_drives_and_asks_a_job_that_only_srun_leads_to(cluster, write):
    write("drive.py", PRELUDE + DRIVE_AND_STOP)
    cluster.run("salloc -N2 -w host[2-3] python drive.py")


@pytest.mark.timeout(600)
def test_check_takes_the_nodes_of_the_allocation(cluster):
    line = f"salloc -N2 -w host[2-3] --mem=4G peer-runtime check --json {' '.join(PATIENT)}"
    report = Report(cluster.execute(line, timeout=500))
    assert report.line("ssh", "host3") == "ok: reached by srun"
    assert report.line("all-reduce between hosts", "host2").startswith("ok: gloo, 2 ranks")


def test_the_code_of_a_rank_that_fails_on_another_node_comes_through(cluster, write):
    write("fails.py", "import os, sys\nsys.exit(7 * int(os.environ['RANK']))\n")
    done = cluster.execute(f"salloc -Q -N2 -w host[2-3] {LAUNCH} fails.py", check=False)
    assert done.returncode == 7, done.stderr
    assert "default rank 1 on host3" in done.stderr


def test_a_job_is_submitted_and_scancel_ends_it_cleanly(cluster):
    output = cluster.run(f"{LAUNCH} --launcher slurm --nnodes 3 --slurm-args=-oout waits.py")
    job = re.match(r"runtime: submitted as Slurm job (\d+)", output)[1]
    cluster.wait_for_output("] up", 3)
    cluster.run(f"scancel {job}")
    assert "ExitCode=143:0" in cluster.wait_for_state(job, "CANCELLED")
    assert "--slurm-args" not in cluster.read_output()
    assert "runtime: SIGTERM: stopping the job" in cluster.read_output()


def test_nothing_is_left_of_a_job_whose_launcher_was_killed(cluster, write):
    # The allocation outlives the launcher, so that Slurm itself ends nothing.
    write(
        "job.sh",
        f"{LAUNCH} waits.py > out & echo $! > pid; until [ -e enough ]; do sleep 0.1; done",
    )
    job = cluster.start("exec salloc -Q -N3 sh job.sh")
    cluster.wait_for_output("] up", 3)
    cluster.run("kill -KILL $(cat pid)")
    cluster.wait_until_nothing_is_left()
    (cluster.folder / "enough").touch()
    assert job.wait(60) == 0


# A launcher on each node


IN_OWN_TASK_WITHOUT_KEY_FILES = """
    import glob, time
    assert os.environ["TASK"] == os.environ["RANK"]
    while glob.glob(".runtime-key-*"):
        time.sleep(0.05)
"""


def test_each_task_of_a_step_starts_its_own_node_and_stays(cluster, write):
    write("own_task.py", HELLO + IN_OWN_TASK_WITHOUT_KEY_FILES)
    # As in a container, there is no srun, the home is not shared, and each task has its own world.
    container = """sh -c 'TASK=$SLURM_PROCID PATH=/nowhere HOME=/tmp exec "$@"' sh"""
    launch = "$(which peer-runtime) launch own_task.py"
    output = cluster.run(f"salloc -Q -N3 srun --ntasks-per-node=1 {container} {launch}")
    assert ranks(output) == ON_THREE
    assert output.count("finished in") == 1


def test_tasks_that_share_no_folder_get_their_key_by_srun(cluster):
    copying = """sh -c 'cp "$0" /tmp; HOME=/tmp exec "$@"' $PWD/hello.py"""
    assert ranks(cluster.run(f"srun -N2 -w host[2-3] -D/tmp {copying} {LAUNCH} hello.py")) == ON_TWO


RESTARTED = """
    import os, time
    if os.environ["RUNTIME_INCARNATION"] == "0":
        print("up", flush=True)
        time.sleep(600)
    while not os.path.exists(os.path.dirname(__file__) + "/enough"):
        time.sleep(0.05)
    print("done")
"""


def test_a_spare_replaces_a_node_and_no_task_makes_srun_kill_the_job(cluster, write):
    write("restarted.py", RESTARTED)
    srun = "srun -N3 --kill-on-bad-exit --wait=20 --output=out"
    job = cluster.start(f"exec {srun} {LAUNCH} --spares 1 restarted.py")
    cluster.wait_for_output("] up", 2)
    wait_for(lambda: sum(host["voter"] for host in cluster.list_hosts()) == 3, "three voters", 120)
    cluster.kill_agent("host2")
    cluster.wait_for_output("host2 has joined")
    (cluster.folder / "enough").touch()

    assert job.wait(120) == 0
    assert "the spare host4 replaces host2" in cluster.read_output()
    assert ranks(cluster.read_output()) == ["done", "done", "up", "up"]


def test_a_loop_over_srun_is_one_job_and_a_step_alone_keeps_to_its_node(cluster, write):
    launch = f"srun -N1 -n1 -w host$((i + 2)) {LAUNCH}"
    options = "--nnodes 3 --node-rank $i --master-addr host2 --nproc-per-node 1"
    write(
        "job.sh", f"for i in 0 1 2; do {launch} {options} hello.py & done; wait; {launch} hello.py"
    )
    assert ranks(cluster.run("salloc -Q -N3 sh job.sh")) == sorted([*ON_THREE, "0 host4 1"])


@pytest.mark.parametrize("form", ["", "--as-torchrun"])
def test_a_batch_script_may_run_node_rank_0_without_srun(cluster, form):
    launch = f"{LAUNCH} {form} --nnodes 2 --master-addr host2 --nproc-per-node 1 --node-rank"
    script = f"srun -N1 -w host3 {launch} 1 hello.py & {launch} 0 hello.py && wait $!"
    assert ranks(cluster.run_batch(f"-N2 -w host[2-3] --wrap '{script}'")) == ON_TWO
    assert not list(cluster.folder.glob(".runtime-key-*"))


HETEROGENEOUS = f"""\
#!/bin/bash -e
#SBATCH -N1 -w host2 --gpus-per-node=1
#SBATCH hetjob
#SBATCH -N2 --ntasks-per-node=2 --gpus-per-node=2
srun --het-group=1 --ntasks-per-node=1 --ntasks=2 {LAUNCH} show_gpu.py > per-node
srun --het-group=1 {LAUNCH} show_gpu.py > per-gpu
srun --het-group=0 {LAUNCH} show_gpu.py > first
"""


def test_a_launch_keeps_to_its_part_of_a_heterogeneous_job(cluster, write):
    write("job.sh", HETEROGENEOUS)
    cluster.run_batch("job.sh")
    for name in ("per-node", "per-gpu"):
        assert list_used_gpus((cluster.folder / name).read_text()) == "host3:0,1 host4:0,1"
    assert list_used_gpus((cluster.folder / "first").read_text()) == "host2:0"


# Ranks that srun has started


@pytest.mark.parametrize(
    "srun",
    [
        "srun -N2 -n2 -w host[2-3] --mem=2G",
        "salloc -w host2 --mem=2G : -w host3 --mem=2G srun --het-group=0,1",
    ],
    ids=["plain", "heterogeneous"],
)
def test_init_under_srun_needs_nothing(cluster, write, srun):
    write("train.py", PLAIN)
    assert "RESULT [0, 1] host2 host3" in cluster.run(f"{srun} python train.py").splitlines()


COUNT_RANKS = """
    import sys
    import runtime
    from runtime.base import ranks

    runtime.init()
    world_size = runtime.current_worker().actor_info.world_size
    with open(sys.argv[1], "a") as file:
        print(ranks.get_rank(), ranks.get_world_size(), world_size, file=file)
"""
TYPE_INTO_TERMINAL = """
    import contextlib, os, pty, sys

    pid, terminal = pty.fork()
    if pid == 0:
        os.execlp("sh", "sh", "-c", sys.argv[1])
    with contextlib.suppress(OSError):  # Reading fails once the command has ended.
        os.read(terminal, 4096)
        os.write(terminal, sys.argv[2].encode() + os.linesep.encode())
        while os.read(terminal, 4096):
            pass
    os.waitpid(pid, 0)
"""
INTERACTIVE_SESSION = f"""
    python count.py typed
    srun --overlap -n2 python count.py inner
    nodes="-N2 -w host[2-3]"
    sbatch $nodes -W -o batch --wrap 'python count.py script; srun {LAUNCH} hello.py >step 2>&1'
    sbatch $nodes -W -o batch --wrap 'exec {LAUNCH} hello.py'
    salloc $nodes {LAUNCH} hello.py >allocation
"""


def test_the_variables_of_an_interactive_step_count_only_for_that_step(cluster, write):
    write("typist.py", TYPE_INTO_TERMINAL)
    write("count.py", COUNT_RANKS)
    write("session.sh", INTERACTIVE_SESSION)
    cluster.run("python typist.py 'srun -w host4 -n2 --pty bash --norc' '. session.sh; exit'")
    cluster.run("python typist.py 'srun -n2 --pty python count.py tasks' ''")

    def read(name):
        return (cluster.folder / name).read_text()

    for name in ("typed", "script"):
        assert read(name) == "0 1 1\n"
    for name in ("inner", "tasks"):
        assert sorted(read(name).splitlines()) == ["0 2 2", "1 2 2"]
    for name in ("batch", "step", "allocation"):
        assert ranks(read(name)) == ON_TWO, read(name)
        assert "nothing to do here" not in read(name)
