"""A line with `export` in an env file gives what bash gives, or it is refused."""

import random
import subprocess
from contextlib import suppress

import pytest

from runtime import ConfigError
from runtime.launcher.command_line.envfile import parse_env_file

OUTER_ENV = {"P": "/p", "HOME": "/home/me"}
PIECES = [
    *("/a", "b", ":", "=", ",", "#", "*", " ", " # c", "$P", "${P}", "${NO:-d}", "${P:+:$P}"),
    *(
        '"',
        "'",
        '"$P"',
        "'q'",
        "\\",
        "\\$",
        '\\"',
        "~",
        "~/x",
        "`true`",
        "$1",
        ";",
        " B=1",
        "{a,b}",
    ),
]


def read_with_bash(lines, folder):
    """Return the value that each line gives to X. It is "unset" if bash sets none."""
    # `set --` empties $1, as it is in a file that is sourced.
    script = 'for line; do unset X; set --; eval "$line"; printf "%s\\0" "${X-unset}"; done'
    command = ["bash", "-c", script, "bash", *lines]
    env = OUTER_ENV | {"PATH": "/usr/bin:/bin"}
    done = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, check=False)
    return done.stdout.split("\0")[:-1]


def test_each_line_that_bash_reads_differently_is_refused(tmp_path):
    chance = random.Random(0)
    values = {}
    for _ in range(1500):
        quote = chance.choice(["", "", '"', "'"])
        text = "".join(chance.choices(PIECES, k=chance.randint(1, 4)))
        line = f"export X={quote}{text}{quote}".strip()
        with suppress(ConfigError):
            values[line] = parse_env_file(line, "f", OUTER_ENV)["X"]

    assert len(values) > 300
    for line, expected in zip(values, read_with_bash(values, tmp_path), strict=True):
        assert expected in (values[line], "unset"), line


@pytest.mark.parametrize(
    "line",
    [
        'export X=/opt/lib:"$P"',
        'export X="/opt/bin":"$P"',
        "export X=~/triton",
        "export X=`uname`",
        "export X=INFO B=1",
        "export X=INFO; B=1",
        "export X=-O2 -g",
    ],
)
def test_the_refusal_has_the_number_of_the_line(line):
    with pytest.raises(ConfigError, match=r"cluster\.env:2: X: a shell would"):
        parse_env_file(f"# first\n{line}", "cluster.env", OUTER_ENV)


@pytest.mark.parametrize(
    "line",
    [
        "export X=/opt/lib:$P  # it's `so`",
        'X="${NO:-/tmp}/a; b ~ (c)"',
        "export X='a\"b`c\\ ~'",
        "export X=${P:+$P:}/a~b",
        'X={"k": ["v", "$P"]}',
        "X=-O2 -g",
        "X=https://host/?a=1&b=2",
        "X = 1",
        "X=^lo,docker*",
    ],
)
def test_other_lines_are_read(line):
    assert parse_env_file(line, "f", OUTER_ENV)["X"]
