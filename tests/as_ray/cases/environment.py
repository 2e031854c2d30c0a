"""What a `runtime_env` gives to an actor."""

import os
import sys

import pytest
import ray

INIT = {
    "num_gpus": 2,
    "resources": {"licence": 3},
    "runtime_env": {
        "env_vars": {"OF_JOB": "job", "LAYER": "job"},
        "working_dir": None,
        "py_executable": None,
    },
}


@ray.remote
class Probe:
    def __init__(self):
        self.at_start = dict(os.environ)

    def env(self, *names):
        return [self.at_start.get(name) for name in names]

    def run(self, function):
        return function()


def with_vars(**variables):
    return {"env_vars": variables}


def test_env_vars_of_job_actor_and_child_are_merged():
    def ask_child():
        child = Probe.options(runtime_env=with_vars(LAYER="child")).remote()
        return ray.get(child.env.remote("OF_JOB", "OF_ACTOR", "LAYER"))

    probe = Probe.options(runtime_env=with_vars(OF_ACTOR="actor", LAYER="actor")).remote()
    assert ray.get(probe.env.remote("OF_JOB", "OF_ACTOR", "LAYER")) == ["job", "actor", "actor"]
    assert ray.get(probe.run.remote(ask_child)) == ["job", "actor", "child"]
    assert "OF_ACTOR" not in os.environ


def test_the_context_gives_a_runtime_env_that_can_be_changed_and_passed_on():
    # vLLM does this for each engine that is made in an actor.
    def pass_on():
        own = ray.get_runtime_context().runtime_env
        own.to_dict()["env_vars"]["OF_ACTOR"] = "hidden from the log"
        for_child = ray.runtime_env.RuntimeEnv(env_vars={**own["env_vars"], "LAYER": "child"})
        child = Probe.options(runtime_env=for_child).remote()
        return ray.get(child.env.remote("OF_ACTOR", "LAYER"))

    probe = Probe.options(runtime_env=with_vars(OF_ACTOR="actor")).remote()
    assert ray.get(probe.run.remote(pass_on)) == ["actor", "child"]


def test_env_vars_are_there_before_the_interpreter_starts():
    probe = Probe.options(runtime_env=with_vars(PYTHONHASHSEED="0")).remote()
    assert ray.get(probe.run.remote(lambda: sys.flags.hash_randomization)) == 0


def test_an_actor_has_the_rank_variables_that_it_is_given_and_no_others():
    names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"
    probe = Probe.options(runtime_env=with_vars(RANK="5", WORLD_SIZE="8")).remote()
    assert ray.get(probe.env.remote(*names)) == ["5", "8", None, None, None, None]


def test_an_actor_that_gets_all_variables_of_its_maker_stays_itself():
    def make_child():
        variables = {**os.environ, "PYTHONPATH": os.path.dirname(__file__), "odd.name": "kept"}
        child = Probe.options(runtime_env=with_vars(**variables)).remote()
        own_id, ray_file = ray.get(child.run.remote(tell_id_and_file))
        return own_id == child._actor_id.hex(), ray_file, ray.get(child.env.remote("odd.name"))

    def tell_id_and_file():
        return ray.get_runtime_context().get_actor_id(), ray.__file__

    assert ray.get(Probe.remote().run.remote(make_child)) == (True, ray.__file__, ["kept"])


def test_env_vars_must_be_texts():
    with pytest.raises(TypeError):
        Probe.options(runtime_env=with_vars(RANK=0)).remote()


def test_py_executable_starts_the_actor(tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexport CAME_THROUGH=wrapper\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    probe = Probe.options(runtime_env={"py_executable": str(python)}).remote()
    assert ray.get(probe.env.remote("CAME_THROUGH", "OF_JOB")) == ["wrapper", "job"]


def test_env_vars_name_other_variables_which_are_expanded_only_once():
    variables = with_vars(PATH="/opt/bin:${PATH}", TOOLS="$OF_JOB/${NOT_SET}/$NOT_SET")
    expected = [f"/opt/bin:{os.environ['PATH']}", "job//$NOT_SET"]

    def ask_child():
        return ray.get(Probe.remote().env.remote("PATH", "TOOLS"))

    probe = Probe.options(runtime_env=variables).remote()
    assert ray.get(probe.env.remote("PATH", "TOOLS")) == expected
    assert ray.get(probe.run.remote(ask_child)) == expected


def test_a_task_takes_env_vars_as_they_are_at_options_and_an_actor_at_remote():
    environment = with_vars(RANK="0")
    task = ray.remote(lambda: os.environ["RANK"]).options(runtime_env=environment)
    actor_class = Probe.options(runtime_env=environment)
    environment["env_vars"]["RANK"] = "1"
    assert ray.get(task.remote()) == "0"
    assert ray.get(actor_class.remote().env.remote("RANK")) == ["1"]
