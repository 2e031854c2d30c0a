"""`--set` changes the values of a job file."""

from __future__ import annotations

import pytest

from runtime.errors import ConfigError
from runtime.job import JobSpec
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.command_line.overrides import read_job_with_overrides

JOB = """
[config]
lr = 1e-3
steps = 10
model = "gpt2"
bf16 = false
betas = [0.9, 0.99]
layers = ["q"]
lora = { rank = 8 }

[roles.trainer]
entry = "mine:train"
kind = "elastic"
nnodes = 1
"""


def read_job(*assignments: str) -> JobSpec:
    options = parse_options(["--job", "ppo.toml", *(f"--set={each}" for each in assignments)], {})
    return read_job_with_overrides(JOB, "ppo.toml", options.overrides)


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("lr", "1e-5", 1e-5),
        ("lr", ".5", 0.5),
        ("lr", "1", 1.0),
        ("steps", "1e4", 10_000),
        ("steps", "1e23", 10**23),
        ("steps", "1_000", 1000),
        ("model", "org/name#1=x", "org/name#1=x"),
        ("model", "007", "007"),
        ("model", '"a b"', "a b"),
        ("model", "", ""),
        ("bf16", "True", True),
        ("bf16", "no", False),
        ("betas", "0.8,1", [0.8, 1.0]),
        ("betas", "[]", []),
        ("layers", "[q, 1]", ["q", "1"]),
        ("layers", '["a,b"]', ["a,b"]),
        ("lora", "{ rank = 2 }", {"rank": 2}),
    ],
)
def test_a_value_gets_the_type_that_it_has_in_the_file(key: str, text: str, value: object) -> None:
    assert repr(read_job(f"config.{key}={text}").config[key]) == repr(value)


def test_a_plus_adds_a_key_or_changes_a_type_and_the_last_use_wins() -> None:
    job = read_job("+config.new.tags=[a,2]", "+config.steps=0.5", *["config.lora.rank=4"] * 2)
    assert job.config["new"] == {"tags": ["a", 2]}
    assert (job.config["steps"], job.config["lora"], job.name) == (0.5, {"rank": 4}, "ppo")


def test_the_keys_of_the_job_itself_need_not_be_in_the_file() -> None:
    job = read_job("roles.trainer.nnodes=1:2", "roles.trainer.restart.max=3", "global_env.A=1")
    role = job.roles["trainer"]
    assert (role.nnodes, role.restart.max, job.global_env) == ((1, 2), 3, {"A": "1"})
    assert read_job("roles.trainer.env.B=true").roles["trainer"].env == {"B": "true"}


@pytest.mark.parametrize(
    ("assignment", "advice"),
    [
        ("config.lrr=1", "(did you mean lr?)"),
        ("config.seed=1", "to add it, write --set +config.seed=1"),
        ("lr=1", "write --set config.lr=1"),
        ("confg.lr=1", "(did you mean config?)"),
        ("config.lr=fast", "must be a number, as the file's 0.001 is"),
        ("config.lr=1,5", "must be a number"),
        ("config.steps=0.5", "to change the type, write --set +config.steps=0.5"),
        ("config.steps=true", "must be a whole number"),
        ("config.bf16=maybe", "must be true or false"),
        ("config.betas=a,b", "each item must be a number"),
        ("config.lora=4", "must be a table"),
        ("config.betas.0=1", "--set config.betas=VALUE"),
        ("roles.trainr.total=2", "(did you mean trainer?)"),
        ("roles.trainer.totl=2", "(did you mean total?)"),
        ("roles.trainer.total=two", 'with --set: roles.trainer.total = "two": must be a whole'),
        ("config.lr", "must be KEY=VALUE"),
        ("config..lr=1", "must be KEY=VALUE"),
    ],
)
def test_a_mistake_is_refused_with_what_to_write(assignment: str, advice: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        read_job(assignment)
    assert advice in str(refusal.value)


def test_set_needs_a_job_file_and_is_repeated_for_each_value() -> None:
    with pytest.raises(ConfigError, match="goes with --job"):
        parse_options(["--set", "config.lr=1", "train.py"], {})
    with pytest.raises(ConfigError, match="write --set before each"):
        parse_options(["--job", "ppo.toml", "--set", "config.lr=1", "config.steps=2"], {})
