"""Run the files of `cases/`, which test the rules that Ray's programs rely on.

They import `ray`, so each runs in a pytest of its own, with a home that shows no other job. The
files `unsupported.py`, `beyond_ray.py`, `collectives.py` and `own_ranks.py` are about our `ray`
alone. The others hold for Ray, too.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

CASES = Path(__file__).parent / "cases"
PYTEST_OPTIONS = "-q -c /dev/null --noconftest -p plugin -p no:cacheprovider"
HELPERS = {"kit", "plugin"}
NAMES = sorted({path.stem for path in CASES.glob("*.py")} - HELPERS)


@pytest.fixture(scope="module")
def ray_folder() -> str:
    return subprocess.check_output([sys.executable, "-m", "runtime", "ray-path"], text=True).strip()


@pytest.mark.parametrize("name", NAMES)
def test_the_cases_pass(name: str, ray_folder: str, shell: Callable[..., str]) -> None:
    output = shell(f"""
        export PYTHONPATH={ray_folder}:{CASES}:$PYTHONPATH
        export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1
        python -m pytest {PYTEST_OPTIONS} {CASES}/{name}.py
    """)
    assert output.startswith("runtime: `ray` is not Ray here, but peer-runtime "), output
