"""Launch scripts that were written for Ray run unchanged, with the command `ray` and with uv."""

import re
import sys

import uv

from tests.support.hosts_job import HostsJob

UV_VARIABLES = {"UV_PYTHON": sys.executable, "UV_OFFLINE": "1", "UV_NO_CONFIG": "1"}
PROJECT = """
    [project]
    name = "project"
    version = "1"
    requires-python = ">=3.11"
"""

SUBMITTED_PROGRAM = """
    import os, sys
    import psutil, ray

    def describe():
        import big_model, beside
        return os.path.basename(os.getcwd()), os.environ["MODE"]

    @ray.remote(num_gpus=1)
    class Trainer:
        def describe(self):
            return describe()

    ray.init()
    trainer = Trainer.options(lifetime="detached").remote()
    print("seen", describe(), ray.get(trainer.describe.remote()), sys.argv[1:])

    ancestors = psutil.Process().parents()
    (launcher,) = [each for each in ancestors if "--as-ray" in each.cmdline()]
    others = {psutil.Process()}
    ours = [launcher, *(each for each in launcher.children(recursive=True) if each not in others)]
    print("names", *sorted({each.name() for each in ours}), sep=",")
    sys.exit(3)
"""


def test_a_script_starts_asks_submits_and_stops(launch, write):
    write("code/bin/train.py", SUBMITTED_PROGRAM)
    write("code/beside.py", "")
    write("library/big_model.py", "")
    write(
        "env.yaml",
        """
        excludes: ["/.git/"]
        config: {setup_timeout_seconds: 1200}
        env_vars: {MODE: "${MODE}er", PYTHONPATH: "${HERE}/library"}
        """,
    )
    write(
        "run.sh",
        f"""
        export PYTHONPATH=/nowhere RAY_ADDRESS=http://127.0.0.1:8265 MODE=fast HERE=$PWD
        ray start --head --node-ip-address 0.0.0.0 --num-gpus 2 --disable-usage-stats
        ray job submit --address=$RAY_ADDRESS --no-wait --runtime-env env.yaml --working-dir code \\
            -- {sys.executable} bin/train.py 'a "b"' '$c' -- || echo "exit code $?"
        ray status
        ray stop --force
        CUDA_VISIBLE_DEVICES=4,5 ray start --head --num-gpus 3 || true
        ray start --address head:6379 --node-ip-address elsewhere
        """,
    )
    job = launch("--as-ray", "bash", "-e", "run.sh")
    assert job.wait(240) == 2, job.describe()

    lines = [line.partition("] ")[2] for line in job.out.splitlines()]
    seen = ("code", "faster")
    assert lines[0] == f"""seen {seen} {seen} ['a "b"', '$c', '--']""", job.describe()
    assert "exit code 3" in lines
    assert sum("node_" in line for line in lines) == 1
    assert " 1.0/2.0 GPU" in lines
    assert "`ray stop` has ended 1 actor;" in job.err
    assert "3 GPUs are more than CUDA_VISIBLE_DEVICES=4,5 has" in job.err
    assert "cannot add elsewhere, which is no host of this job" in job.err

    # Such scripts often begin by ending every process whose name contains one of these words.
    names = lines[1].split(",")
    assert {"runtime-launch", "runtime-reaper", "runtime-agent", "runtime-zygote"} <= set(names)
    assert not [name for name in names if re.search("python|ray", name)]
    job.assert_nothing_left()


def test_actors_run_in_a_locked_environment_that_does_not_list_us(launch, write, tmp_path):
    write("pyproject.toml", PROJECT)
    write("other/pyproject.toml", PROJECT)
    write(
        "train.py",
        """
        import os, sys, ray

        @ray.remote
        def find_prefix():
            return sys.prefix

        other = {"py_executable": f"{os.environ['UV']} run", "working_dir": "other"}
        prefixes = ray.get([find_prefix.remote(), find_prefix.options(runtime_env=other).remote()])
        print(*map(os.path.relpath, [sys.prefix, *prefixes]))
        """,
    )
    env = UV_VARIABLES | {"UV_CACHE_DIR": str(tmp_path / "cache"), "TMPDIR": str(tmp_path)}
    job = launch("--as-ray", uv.find_uv_bin(), "run", "train.py", env=env)
    assert job.wait(240) == 0, job.describe()
    assert "] .venv .venv other/.venv\n" in job.out, job.describe()


def test_uv_makes_the_environment_on_another_host_too(hosts, write, tmp_path):
    write("pyproject.toml", PROJECT)
    write(
        "train.py",
        """
        import socket, sys, ray

        @ray.remote
        def locate():
            return socket.gethostname(), sys.prefix

        address = ray.nodes()[1]["NodeManagerAddress"]
        host, prefix = ray.get(locate.options(resources={f"node:{address}": 1}).remote())
        print(host, "has its own:", prefix != sys.prefix and prefix.startswith("/tmp/"))
        """,
    )
    # Each host has a /tmp of its own, where uv keeps these environments while they are in use.
    variables = UV_VARIABLES | {"UV_NO_CACHE": "1"}
    exports = [f"-x{name}={value}" for name, value in variables.items()]
    python = f"{uv.find_uv_bin()} run --isolated"
    words = ["--as-ray", "--hosts", "host1,host2", "--python", python, *exports, "train.py"]
    job = HostsJob(hosts, *words, cwd=tmp_path)
    try:
        assert job.wait(240) == 0, job.describe()
    finally:
        job.close()
    assert "host2 has its own: True" in job.out, job.describe()
