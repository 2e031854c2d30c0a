"""Starting and ending."""

import functools
import os

import pytest
import ray
from kit import run_program, start, stays_pending, wait_for_exit

INIT = None


@pytest.fixture(autouse=True)
def ended():
    yield
    ray.shutdown()


@ray.remote
class Process:
    def pid(self):
        return os.getpid()


def test_shutdown_ends_actors_and_a_new_init_begins_afresh():
    assert not ray.is_initialized()
    start(num_cpus=1, resources={"first": 1})
    assert ray.is_initialized()
    with pytest.raises(RuntimeError):
        start()
    start(ignore_reinit_error=True)
    actor = Process.remote()
    pid = ray.get(actor.pid.remote())
    ray.shutdown()
    ray.shutdown()
    assert not ray.is_initialized()
    wait_for_exit(pid)
    with start(num_cpus=2):
        assert ray.cluster_resources()["CPU"] == 2
        assert "first" not in ray.cluster_resources()
        again = Process.remote()
        assert ray.get(again.pid.remote()) != pid
        assert ray._private.worker.global_worker.connected
    assert not ray.is_initialized()
    assert not ray._private.worker.global_worker.connected


def test_shutdown_while_tasks_wait_and_start_is_final(gate, capfd):
    start(num_cpus=1, resources={"licence": 1})
    inside = gate("inside")
    never = gate("never")
    task = ray.remote(lambda: inside.open() or never.wait())
    task.remote()
    inside.wait()
    waits_for_cpus = task.options(resources={"licence": 1}).remote()
    assert stays_pending(waits_for_cpus, 1)
    task.options(num_cpus=0).remote()  # Its worker is about to be started.
    ray.shutdown()
    start()  # This raises if anything has begun a new session by itself.
    assert "has not stopped" not in capfd.readouterr().err


def test_first_use_starts_by_itself(monkeypatch):
    monkeypatch.setattr(ray, "init", functools.partial(ray.init, include_dashboard=False))
    actor = Process.remote()
    assert ray.is_initialized()
    assert ray.get(actor.pid.remote()) != os.getpid()


def test_address_auto_raises_connection_error_when_nothing_runs():
    with pytest.raises(ConnectionError):
        ray.init(address="auto", include_dashboard=False)
    assert not ray.is_initialized()


def test_a_script_without_main_guard_keeps_its_exit_code_and_leaves_no_actor(tmp_path):
    done = run_program(
        tmp_path,
        """
        import os, sys, ray
        print("top level runs")
        FACTOR = 7

        @ray.remote
        class Scaler:
            def scale(self, x):
                return os.getpid(), x * FACTOR

        ray.init(num_cpus=1, include_dashboard=False)
        scaler = Scaler.remote()
        print("got", *ray.get(scaler.scale.remote(6)))
        sys.exit(3)
        """,
    )
    assert done.returncode == 3, done.stderr
    assert done.stdout.count("top level runs") == 1
    [(_, pid, value)] = [
        line.split() for line in done.stdout.splitlines() if line.startswith("got ")
    ]
    assert value == "42"
    wait_for_exit(int(pid))


def test_a_task_has_a_thread_for_each_cpu_and_an_open_call_fails_no_program(tmp_path):
    done = run_program(
        tmp_path,
        """
        import asyncio, os, ray

        @ray.remote
        class Collector:
            async def run(self):
                await asyncio.Event().wait()

        os.environ.pop("OMP_NUM_THREADS", None)
        ray.init(num_cpus=3, include_dashboard=False)
        collector = Collector.remote()
        collector.run.remote()
        count_threads = ray.remote(lambda: os.environ["OMP_NUM_THREADS"])
        counts = ray.get([count_threads.options(num_cpus=n).remote() for n in (3, 0.5)])
        assert counts == ["3", "1"], counts
        """,
    )
    assert done.returncode == 0, done.stderr


def test_another_program_joins_by_address_and_its_shutdown_ends_nothing(tmp_path):
    context = start(namespace="shared")
    address = ray.get_runtime_context().gcs_address
    assert context.address_info["address"] == context["address"] == address
    assert ray._private.worker.global_worker.gcs_client.address == address

    @ray.remote
    class Board:
        def pin(self, boxed):
            self.note = ray.get(boxed[0])

        def read(self):
            return self.note

    board = Board.options(name="board").remote()
    done = run_program(
        tmp_path,
        """
        import sys, ray
        ray.init(address=sys.argv[1], namespace="shared")
        ray.get(ray.get_actor("board").pin.remote([ray.put("from outside")]))
        ray.shutdown()
        """,
        address,
    )
    assert done.returncode == 0, done.stderr
    assert ray.get(board.read.remote()) == "from outside"


def test_a_job_config_gives_the_namespace_the_environment_and_the_lifetime_of_actors():
    config = ray.job_config.JobConfig(
        ray_namespace="configured",
        runtime_env={"env_vars": {"COLOUR": "red"}},
        default_actor_lifetime="detached",
    )
    start(job_config=config)
    assert ray.get_runtime_context().namespace == "configured"

    @ray.remote(max_calls=1)
    def make_actor():
        Process.options(name="outlasting").remote()
        return os.getpid(), os.environ["COLOUR"]

    maker_pid, colour = ray.get(make_actor.remote())
    assert colour == "red"
    wait_for_exit(maker_pid)
    assert ray.get(ray.get_actor("outlasting").pid.remote())
