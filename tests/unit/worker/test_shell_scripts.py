"""Which shell scripts would notice that `PYTHONPATH` is no longer empty."""

import pytest

from runtime.worker import shell_scripts

DEFAULT = "export PYTHONPATH=${PYTHONPATH:-src}"


def would_notice(*command: str) -> bool:
    return shell_scripts.tests_for_empty_path(shell_scripts.read_scripts(command))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (DEFAULT, True),
        ('export PYTHONPATH="${PYTHONPATH-$PWD}"', True),
        (': "${PYTHONPATH:=src}"', True),
        ('[ -z "$PYTHONPATH" ] && export PYTHONPATH=src', True),
        ('if [[ -n "${PYTHONPATH:-}" ]]; then', True),
        ("if [[ ! -v PYTHONPATH ]]; then", True),
        ('test "x$PYTHONPATH" = x && export PYTHONPATH=src', True),
        ("export PYTHONPATH=$PWD:${PYTHONPATH:-}", False),
        ('export PYTHONPATH=$PWD:${PYTHONPATH:-""}', False),
        ("export PYTHONPATH=src${PYTHONPATH:+:$PYTHONPATH}", False),
        ("[ -d src ] && export PYTHONPATH=src:$PYTHONPATH", False),
        (f"# {DEFAULT}", False),
    ],
)
def test_defaults_and_conditions_are_found(tmp_path, line, expected) -> None:
    (tmp_path / "run").write_text(f"#!/bin/bash\n{line}\n")
    assert would_notice("bash", "-e", str(tmp_path / "run")) == expected


@pytest.mark.parametrize(
    "line",
    [
        "source tools/env",
        'source "$(dirname "$0")/env.sh"',
        '. "$HERE/env"',
        '. "${HERE}/env.sh"',
        "bash $ROOT/tools/env.sh --fast",
    ],
)
def test_a_script_is_followed_to_those_that_it_names(tmp_path, monkeypatch, line) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/env").write_text(DEFAULT)
    (tmp_path / "tools/env.sh").write_text(DEFAULT)
    (tmp_path / "tools/run.sh").write_text(f"echo usage: run.sh\n{line}\n")
    assert would_notice("uv", "run", "bash", "tools/run.sh")
