"""Features that read the insides of libraries go off, or refuse, where a private name is gone.

The libraries are real, and keep threads and global state. So the checks run in one process of
their own.
"""

import subprocess
import sys

import pytest

from tests.support.job import ROOT


@pytest.mark.timeout(600)
def test_features_go_off_or_refuse_without_the_private_names_of_libraries(tmp_path):
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.integration.integrations.private_library_names_program",
            tmp_path,
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
