"""The answers of the command `ray` that need no job."""

import pytest

from runtime.as_ray import command
from runtime.as_ray.refusals import UnsupportedError


@pytest.fixture(autouse=True)
def in_a_script(monkeypatch):
    monkeypatch.setenv("RUNTIME_ACTOR", "driver-0")


@pytest.mark.parametrize("line", ["job list --address x", "job logs -f id", "disable-usage-stats"])
def test_a_command_with_nothing_to_do_lets_the_script_go_on(line, capsys):
    assert command._run_command(line.split()) == 0
    assert capsys.readouterr().out == ""


def test_the_status_of_a_submitted_program_is_not_made_up():
    with pytest.raises(UnsupportedError, match="Use its exit code"):
        command._run_command(["job", "status", "id"])


def test_gpus_for_the_submitted_program_are_refused_with_advice():
    with pytest.raises(UnsupportedError, match="runs on the script's host"):
        command._run_command(["job", "submit", "--entrypoint-num-gpus", "1"])


@pytest.mark.parametrize("line", ["", "--help", "stop --help"])
def test_help_only_lists_the_commands(line, capsys):
    assert command._run_command(line.split()) == 0
    assert "ray job submit" in capsys.readouterr().out
