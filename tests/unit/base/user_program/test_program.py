"""What is found out about the running program. Tests of its end need real processes."""

import sys

import pytest

from runtime.base.user_program import program


@pytest.mark.parametrize(
    ("argv", "name"),
    [
        (["runs/train.py", "--lr", "1"], "train"),
        (["/code/sweep/__main__.py"], "sweep"),
        (["/env/bin/finetune"], "finetune"),
        (["-c"], "python"),
        ([""], "python"),
        ([], "python"),
    ],
)
def test_a_program_is_named_after_its_script_or_package(monkeypatch, argv, name):
    monkeypatch.setattr(sys, "argv", argv)
    assert program.find_name() == name


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("group = look()", "group"),
        ("group = (lambda: look())()", "group"),
        ("".join(f"name{n} = " for n in range(300)) + "0\ngroup = look()", "group"),
        ("group = [look()]", None),
        ("look()", None),
        ("def make():\n    group = look()\nmake()", None),
    ],
    ids=["plain", "helper", "many names", "list", "no assignment", "local"],
)
def test_only_a_top_level_variable_that_gets_the_result_is_found(statement, name):
    found = []
    namespace = {"look": lambda: found.append(program.find_assigned_variable())}
    exec(statement, namespace)
    assert found == [name and program.Variable(namespace, name)]


@pytest.mark.parametrize(
    ("error", "has_failed"),
    [
        (None, False),
        (SystemExit(), False),
        (SystemExit(0), False),
        (SystemExit(3), True),
        (SystemExit("no data"), True),
        (KeyboardInterrupt(), True),
    ],
)
def test_an_exit_with_0_is_no_failure(error, has_failed):
    assert program.is_failure(error) is has_failed
