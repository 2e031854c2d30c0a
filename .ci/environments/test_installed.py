"""The tests and their jobs import the installed wheel. `run.py` adds this to the smoke tests."""

import sysconfig
from pathlib import Path

import runtime

INSTALLED = str(Path(sysconfig.get_path("purelib"), "runtime", "__init__.py"))


def test_the_tests_import_the_wheel():
    assert runtime.__file__ == INSTALLED


def test_jobs_import_the_wheel(write, run_job, shell):
    write("where.py", "import runtime\nprint(runtime.__file__)")
    assert INSTALLED in run_job("where.py")
    assert INSTALLED in shell("peer-runtime launch where.py")


def test_the_wheel_has_the_command_ray(shell):
    assert "node_" in shell("peer-runtime launch --as-ray sh -c 'ray status'")
