"""The `uv run` that has started a program is told from that program's own words."""

import pytest

from runtime.as_ray.program_python import extract_uv_command


@pytest.mark.parametrize(
    ("parent", "own", "expected"),
    [
        ("uv run --isolated --extra a -m pkg x", "python -m pkg x", "uv run --isolated --extra a"),
        ("uv run --module --extra a pkg", "python -m pkg", "uv run --extra a"),
        ("uv -v run --frozen python3 -u t.py", "/v/python3 -u t.py", "uv -v run --frozen python3"),
        ("/bin/uv run --extra t.py -- t.py", "python t.py", "/bin/uv run --extra t.py"),
        ("uv run --directory d pytest -x", "python /v/bin/pytest -x", "uv run"),
        ("uv run bash run.sh", "python t.py", None),
        ("uv run ray job submit -- python t.py", "python t.py", None),
        ("bash run t.py", "python t.py", None),
    ],
)
def test_only_the_options_of_uv_remain(parent, own, expected):
    command = extract_uv_command(parent.split(), own.split())
    assert command == (expected and expected.split())
