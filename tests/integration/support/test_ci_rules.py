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
    for name in ("flaky.py", "folders.py", "no_skips.py", "tiers.py", "durations.py"):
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


def test_an_audit_under_faults_gets_no_second_run(write, run_pytest):
    write("tests/hosts/test_soak.py", FAILS_ONCE)
    assert "1 failed in" in run_pytest("", code=1)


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


def test_each_test_is_in_one_tier_and_its_duration_is_recorded(write, run_pytest, tmp_path):
    write("pytest.ini", "")
    write("tests/hosts/test_long.py", "def test_all(): pass")
    write(
        "tests/hosts/test_mixed.py",
        """
        import subprocess, sys
        import pytest

        @pytest.mark.parametrize("size", ["small one", "large one"])
        def test_sizes(size): pass

        def test_child():
            busy = "import time\\nwhile time.process_time() < 0.2: pass"
            subprocess.run([sys.executable, "-c", busy])
        """,
    )
    write(
        "tests/slow_tier.txt",
        """
        # A comment.
         90 tests/hosts/test_long.py
         20 tests/hosts/test_mixed.py::test_child
         10 tests/hosts/test_mixed.py::test_sizes[large one]
        """,
    )

    def run_tier(tier):
        run_pytest(f"-p tests.support.tiers -p tests.support.durations --tier {tier}", code=0)
        lines = (tmp_path / "build" / "durations.tsv").read_text().splitlines()
        rows = [line.split("\t") for line in lines]
        return {name.partition("::")[2]: float(cpu_seconds) for cpu_seconds, _, _, name in rows}

    assert run_tier("fast").keys() == {"test_sizes[small one]"}
    slow = run_tier("slow")
    assert slow.keys() == {"test_all", "test_child", "test_sizes[large one]"}
    assert slow["test_child"] > 0.15
