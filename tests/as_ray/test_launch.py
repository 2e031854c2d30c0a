"""`launch --as-ray` and `ray-path` give our `ray` to one job, and to nothing else."""

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from tests.support.job import ROOT, Job

ANNOUNCEMENT = "runtime: `ray` is not Ray here, but peer-runtime "

PROGRAM = """
    import os, subprocess, sys, time
    import ray

    CHILD = "import ray; ray.init(); print(ray.get(ray.get_actor('clock', 'home').tell.remote()))"

    @ray.remote
    class Clock:
        def tell(self):
            return os.environ["SET_BEFORE_INIT"]

        def run_child(self):
            return subprocess.check_output([sys.executable, "-c", CHILD], text=True).strip()

        def hang(self):
            time.sleep(600)

    print("rank", os.environ.get("RANK"), "arguments", sys.argv[1:])
    os.environ["SET_BEFORE_INIT"] = "noon"
    ray.init(address="auto", namespace="home")
    clock = Clock.options(name="clock", lifetime="detached").remote()
    parent = Clock.options(runtime_env={"env_vars": {"PYTHONPATH": os.environ["PYTHONPATH"]}})
    print("the child was told", ray.get(parent.remote().run_child.remote()))

    owned = Clock.options(name="owned").remote()
    group = ray.util.placement_group([{"CPU": 1}])
    ray.shutdown()
    ray.init(namespace="home")
    print("left after shutdown", ray.util.list_named_actors())
    print("the group is", ray.util.placement_group_table(group)["state"])

    busy = Clock.remote()
    busy.hang.remote()
    print("done")
"""


def test_a_program_runs_once_with_our_ray_although_another_is_installed(
    launch: Callable[..., Job], write: Callable[[str, str], Path], tmp_path: Path
) -> None:
    write("installed/ray/__init__.py", "raise ImportError('this is the other ray')")
    write("program.py", PROGRAM)
    python_path = f"{tmp_path / 'installed'}{os.pathsep}{ROOT}"
    job = launch("--as-ray", "program.py", "--lr", "3", env={"PYTHONPATH": python_path})

    assert job.wait(120) == 0, job.describe()
    assert job.err.startswith(ANNOUNCEMENT), job.describe()
    assert job.err.count(ANNOUNCEMENT) == 1, job.describe()
    assert [line.partition("] ")[2] for line in job.out.splitlines()] == [
        "rank None arguments ['--lr', '3']",
        "the child was told noon",
        "left after shutdown ['clock']",
        "the group is REMOVED",
        "done",
    ], job.describe()
    job.assert_nothing_left()


def test_a_shell_script_gets_our_ray_and_gives_its_variables_and_exit_code(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import os, sys, ray

        @ray.remote
        class Judge:
            def decide(self):
                assert "DELETED" not in os.environ
                return int(os.environ["NEW"]) + int(os.environ["CHANGED"])

        sys.exit(ray.get(Judge.remote().decide.remote()))
        """,
    )
    exports = "export NEW=1 CHANGED=2 CUDA_VISIBLE_DEVICES=5"
    write("run.sh", f"{exports}; unset DELETED; exec {sys.executable} program.py")
    env = {"CHANGED": "40", "DELETED": "1"}
    job = launch("--as-ray", "--no-python", "bash", "run.sh", env=env)
    assert job.wait(120) == 3, job.describe()
    job.assert_nothing_left()


def test_the_actors_of_an_actors_child_get_the_scripts_variables_and_not_that_actors(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "core.py",
        """
        import os, ray

        @ray.remote
        class Rank:
            def read(self):
                return [os.environ.get(name) for name in ("LIBRARY", "MASTER_ADDR", "ENGINE")]

        print("the rank has", ray.get(Rank.remote().read.remote()))
        """,
    )
    write(
        "program.py",
        """
        import subprocess, sys, ray

        @ray.remote(runtime_env={"env_vars": {"LIBRARY": "engine", "ENGINE": "3"}})
        class Engine:
            def start(self):
                subprocess.check_call([sys.executable, "core.py"])

        ray.get(Engine.remote().start.remote())
        """,
    )
    write("run.sh", f"export LIBRARY=script MASTER_ADDR=head; {sys.executable} program.py")
    job = launch("--as-ray", "bash", "run.sh")
    assert job.wait(120) == 0, job.describe()
    assert "the rank has ['script', 'head', None]" in job.out, job.describe()


def test_what_a_forked_child_has_reserved_is_free_after_its_end(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import multiprocessing, ray

        def reserve():
            ray.init(num_gpus=1)
            group = ray.util.placement_group([{"GPU": 1}])
            ray.get(group.ready())
            print("reserved")

        for _ in range(2):
            core = multiprocessing.get_context("fork").Process(target=reserve)
            core.start()
            core.join()
        reserve()
        """,
    )
    job = launch("--as-ray", "program.py")
    assert job.wait(120) == 0, job.describe()
    assert job.out.count("reserved") == 3, job.describe()
    job.assert_nothing_left()


def test_a_stop_lets_the_program_save_and_then_does_not_wait_for_its_actors(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import os, signal, time, ray

        @ray.remote(max_concurrency=2)
        class Trainer:
            def train(self):
                print("training")
                time.sleep(600)

            def save(self):
                return "saved"

        signal.signal(signal.SIGTERM, signal.default_int_handler)
        trainer = Trainer.remote()
        try:
            ray.get(trainer.train.remote())
        except KeyboardInterrupt:
            print(ray.get(trainer.save.remote()))
            os._exit(0)  # An exit handler would kill the actor.
        """,
    )
    job = launch("--as-ray", "--drain-timeout", "600", "program.py")
    job.wait_for_text("training", timeout=120)
    job.signal(signal.SIGTERM)
    job.wait(120)
    assert "] saved" in job.out, job.describe()
    job.assert_nothing_left()


def test_a_destructor_that_uses_ray_at_exit_gets_an_error_and_does_not_hang(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "scheduler.py",
        """
        import ray

        class Scheduler:
            def __init__(self):
                self.group = ray.util.placement_group([{"CPU": 1}])
                self.remove = ray.util.remove_placement_group

            def __del__(self):
                self.remove(self.group)
        """,
    )
    write("program.py", "from scheduler import Scheduler; scheduler = Scheduler()")
    write("run.sh", f"{sys.executable} program.py")
    job = launch("--as-ray", "bash", "run.sh")
    assert job.wait(120) == 0, job.describe()
    assert "since Python is exiting" in job.out + job.err, job.describe()


def test_a_scripts_program_exits_quietly_if_python_then_starts_no_thread(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import atexit, threading, ray

        def refuse(thread):  # as Python 3.12.0 to 3.12.2 do
            raise RuntimeError("can't create new thread at interpreter shutdown")

        ray.init()
        atexit.register(setattr, threading.Thread, "start", refuse)
        """,
    )
    write("run.sh", f"{sys.executable} program.py")
    job = launch("--as-ray", "bash", "run.sh")
    assert job.wait(120) == 0, job.describe()
    assert "Traceback" not in job.out + job.err, job.describe()


def test_only_the_path_gives_our_ray_and_several_workers_are_refused(
    shell: Callable[..., str],
) -> None:
    assert shell("ls $(peer-runtime ray-path)").split() == ["ray"]
    found = shell("python -c \"import importlib.util as u; print(u.find_spec('ray'))\"")
    assert "import-path" not in found
    refusal = shell("peer-runtime launch --as-ray --nproc-per-node 2 program.py", code=2)
    assert "--nproc-per-node: cannot be used with --as-ray" in refusal


def test_a_late_mask_is_refused_if_the_job_has_more_gpus(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import os, pytest, ray, runtime

        os.environ["CUDA_VISIBLE_DEVICES"] = "1"
        with pytest.raises(runtime.MisuseError, match="set it before `peer-runtime launch`"):
            ray.init()
        os.environ["CUDA_VISIBLE_DEVICES"] = "0,1"
        ray.init()
        assert ray.cluster_resources()["GPU"] == 2
        """,
    )
    job = launch("--as-ray", "--hosts", "localhost:2", "program.py")
    assert job.wait(120) == 0, job.describe()


def test_the_program_runs_once_and_its_actors_use_all_hosts(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write(
        "program.py",
        """
        import os, ray

        @ray.remote(num_gpus=1)
        class Holder:
            def __init__(self, weights):
                self.weights = weights

            def tell(self):
                return os.environ["RUNTIME_HOST"], len(self.weights)

        weights = ray.put(bytes(2**20))
        holders = [Holder.remote(weights) for _ in range(2)]
        print(sorted(ray.get([holder.tell.remote() for holder in holders])))
        """,
    )
    hosts = {"PRETENDED_HOSTS": "a:1,b:1"}
    job = launch("--as-ray", "program.py", program="tests.support.several", env=hosts)
    assert job.wait(120) == 0, job.describe()
    assert job.out.count("[('a', 1048576), ('b', 1048576)]") == 1, job.describe()
