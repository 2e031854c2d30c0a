"""The job that a launch with `--as-ray` makes."""

import shlex

import pytest

from runtime.launcher.command_line.options import parse_options
from runtime.launcher.command_line.ray_job import add_ray_job_to_options


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("train.py other.py", "train"),
        ("-m package.train other.py", "package.train"),
        ("bash -e scripts/run-glm4-9B.sh other.sh", "run-glm4-9B"),
        ("./run.sh other.py", "run"),
        ("uv run --extra vllm examples/grpo.py", "grpo"),
        ("bash -c 'echo a.sh'", "bash"),
    ],
)
def test_the_job_is_named_after_the_script(line, name):
    options = parse_options(["--as-ray", *shlex.split(line)], {})
    assert add_ray_job_to_options(options).job.name == name
