"""RUNTIME_LOG works in a script that has neither a launcher nor a call of `init`."""

import os
import subprocess
import sys

import pytest


@pytest.mark.parametrize(("value", "is_shown"), [("debug", True), ("", False), ("loud", False)])
def test_the_variable_works_from_the_import_on(value: str, is_shown: bool) -> None:
    code = "import logging, runtime; logging.getLogger('runtime.checkpoint').debug('a probe')"
    env = os.environ | {"RUNTIME_LOG": value}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, check=True)
    assert (b"debug runtime.checkpoint: a probe" in done.stderr) == is_shown
