"""The rules of CI: a skip fails, and a flaky test of real processes is repeated and named."""

import shutil

import pytest

from tests.support.job import ROOT

FAILS_ONCE = """
    from pathlib import Path

    def test_fails_once():
        ran_before = Path(__file__).with_suffix(".ran")
        if not ran_before.exists():
            ran_before.touch()
            raise AssertionError("bad luck")
"""


@pytest.fixture
def run_pytest(tmp_path, shell):
    """Provide a pytest with the plugins of CI, in a project that holds only the test's files."""
    support = tmp_path / "tests" / "support"
    support.mkdir(parents=True)
    for name in ("flaky.py", "folders.py", "no_skips.py"):
        shutil.copy(ROOT / "tests" / "support" / name, support)
    # Turn warnings off, since a plug-in's warning would change the counts that these tests read.
    plugins = "-p tests.support.flaky -p tests.support.no_skips -p no:warnings"
    return lambda options, code: shell(f"python -m pytest {plugins} {options}", code)


def test_a_flaky_test_passes_and_is_named_in_the_last_line(write, run_pytest):
    write("tests/integration/test_luck.py", FAILS_ONCE)
    output = run_pytest("--numprocesses 1", code=0)
    name = "tests/integration/test_luck.py::test_fails_once"
    assert output.splitlines()[-1] == f"FLAKY (failed, then passed): {name}"
    assert "AssertionError: bad luck" in output


def test_skips_lasting_failures_and_flaky_simulations_fail(write, run_pytest):
    write("tests/sim/test_seeded.py", FAILS_ONCE)
    write("tests/hosts/test_module.py", "import pytest\npytest.importorskip('not_installed')")
    write(
        "tests/hosts/test_functions.py",
        """
        import pytest

        def test_skips():
            pytest.skip("needs root")

        def test_gives_up():
            pytest.xfail("not today")

        def test_fails_always():
            assert False
        """,
    )
    output = run_pytest("--continue-on-collection-errors", code=1)
    assert "needs root, but this run allows no skip" in output
    assert "4 failed, 1 error, 3 rerun" in output
    assert "FLAKY" not in output


def test_a_test_that_ends_its_process_fails_the_run(write, run_pytest):
    write("tests/sim/test_exit.py", "import os\ndef test_exit():\n    os._exit(0)")
    assert "crashed while running" in run_pytest("--numprocesses 1 --dist loadfile", code=1)


def test_a_unit_test_may_not_start_a_process(write, run_pytest, tmp_path):
    write("tests/unit/test_child.py", "import os\ndef test_child():\n    os.system('true')")
    shutil.copy(ROOT / "tests" / "unit" / "conftest.py", tmp_path / "tests" / "unit")
    assert "belongs in tests/integration" in run_pytest("", code=1)
