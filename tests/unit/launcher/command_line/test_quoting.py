"""The command line in a job's record can be pasted, and has no value of a variable."""

import shlex

import pytest

from runtime.launcher.command_line.options import parse_options
from runtime.launcher.command_line.quoting import list_variable_names, quote_launch


def quote(*argv: str) -> str:
    return quote_launch(argv).partition("runtime.launch ")[2]


@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ("-x KEY=secret", "-x KEY"),
        ("-xKEY=secret", "-xKEY"),
        ("--env=KEY=secret=1", "--env=KEY"),
        ("--env KEY", "--env KEY"),
        ("--set +global_env.KEY=secret", '--set +global_env.KEY="${KEY:?}"'),
        ("--set=roles.a.env.KEY=secret", '--set=roles.a.env.KEY="${KEY:?}"'),
        ("--set roles.a.env={KEY=secret}", '--set roles.a.env="${ROLES_A_ENV:?}"'),
        ("--set roles.a={env={KEY=secret}}", '--set roles.a="${ROLES_A:?}"'),
        ("--set config.env.name=chess", "--set config.env.name=chess"),
    ],
)
def test_the_value_of_a_variable_is_left_to_the_shell(flag: str, expected: str) -> None:
    assert quote(*flag.split(), "--job", "a.toml") == f"{expected} --job a.toml"


def test_the_words_of_the_program_stay_as_they_are() -> None:
    words = ["train.py", "-x", "A=1", "it's $HOME", "", "評\u3000価"]
    assert shlex.split(quote(*words)) == words
    assert quote("train.py", "a\n'b\udcff") == r"train.py $'a\x0a\x27b\xff'"


def test_the_names_of_the_variables_are_listed() -> None:
    env = {"RUNTIME_LOG": "debug", "HOME": "/home/a"}
    options = parse_options(["-x", "A=1", "--set", "global_env.B=2", "--job", "a.toml"], env)
    assert list_variable_names(options, env) == ("A", "B", "RUNTIME_LOG")
