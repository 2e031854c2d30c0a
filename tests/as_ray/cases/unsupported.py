"""What our `ray` does not have is refused at the call, with advice. Ray itself has all of this."""

import importlib.util
import re
import subprocess
import sys

import pytest
import ray

REFUSAL = "is not supported by peer-runtime's `ray`.*: "


@ray.remote
class Idle:
    def rest(self):
        return "rested"

    @ray.method(tensor_transport="nixl")
    def send(self):
        """Be refused when it is called, and not where it is defined."""


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"concurrency_groups": {"io": 2}}, "max_concurrency"),
        ({"num_gpu": 1}, "did you mean num_gpus"),
        ({"runtime_env": {"pip": ["emoji"]}}, "install the packages"),
        ({"runtime_env": {"working_dir": "s3://bucket/code.zip"}}, "--sync"),
        ({"runtime_env": {"image_uri": "x"}}, "env_vars and py_executable"),
    ],
)
def test_other_options_of_actors_are_refused(options, advice):
    with pytest.raises(ValueError, match=f"{REFUSAL}.*{advice}"):
        Idle.options(**options).remote()


def test_a_profiler_in_a_decorator_is_refused_only_when_the_actor_starts():
    profiled = ray.remote(runtime_env={"nsight": "default"})(Idle.__ray_actor_class__)
    with pytest.raises(ValueError, match=f"{REFUSAL}.*py_executable"):
        profiled.remote()
    assert ray.get(profiled.options(runtime_env={"nsight": None}).remote().rest.remote())


def test_other_functions_are_refused():
    actor = Idle.remote()
    attempts = [
        ray.timeline,
        Idle.bind,
        actor.rest.bind,
        actor.send.remote,
        lambda: actor.rest.options(concurrency_group="io"),
        lambda: ray.put(1, _tensor_transport="nixl"),
        lambda: ray.init(ignore_reinit_error=True, labels={"a": "b"}),
        lambda: ray.init(ignore_reinit_error=True, local_mode=True),
    ]
    for attempt in attempts:
        with pytest.raises(ValueError, match=REFUSAL):
            attempt()


def test_the_libraries_of_ray_do_not_exist():
    for name in ("data", "serve", "train", "tune", "dag", "air"):
        assert importlib.util.find_spec(f"ray.{name}") is None
        with pytest.raises(AttributeError, match="peer-runtime's `ray`"):
            getattr(ray, name).run  # noqa: B018 - `ray.serve` exists, for one question


def test_the_command_of_an_installed_ray_is_ours_and_needs_a_launched_job():
    # This is the script that pip installs as `ray`.
    script = "import sys; from ray.scripts.scripts import main; sys.exit(main())"
    command = [sys.executable, "-c", script, "start", "--head"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 2
    assert re.search(f"{REFUSAL}.*launch --as-ray", ended.stderr)


def test_addresses_of_ray_are_refused_without_a_connection():
    ray.shutdown()
    with pytest.raises(ValueError, match=f"{REFUSAL}run the program on a host"):
        ray.init("ray://localhost:10001")
    with pytest.raises(ValueError, match=f"{REFUSAL}use `peer-runtime launch"):
        ray.init("http://localhost:8265")
    with pytest.raises(ConnectionError, match="An address is the id of a job"):
        ray.init("localhost:6379")
    assert not ray.is_initialized()


def test_other_parts_of_tasks_and_placement_groups_are_refused():
    import ray.util.collective

    ray.init(ignore_reinit_error=True)
    task = ray.remote(lambda: 1)
    attempts = [
        task.bind,
        lambda: Idle.options(retry_exceptions=True),
        lambda: task.options(runtime_env={"pip": ["emoji"]}).remote(),
        lambda: task.options(scheduling_strategy="RANDOM").remote(),
        lambda: ray.cancel(Idle.options(num_gpus=99).remote().rest.remote(), force=True),
        lambda: ray.util.placement_group([{"CPU": 1}], bundle_label_selector=[{"zone": "a"}]),
        lambda: ray.util.collective.allreduce(None),
    ]
    for attempt in attempts:
        with pytest.raises(ValueError, match=REFUSAL):
            attempt()
