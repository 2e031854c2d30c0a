"""Run tests on a mutant in a scratch copy of the repository, at little cost."""

from __future__ import annotations

import gc
import multiprocessing
import os
import shutil
import sys
from importlib import import_module
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from tests.mutants.drawing import ROOT, Mutant

UNIT_TESTS = Path("tests/unit")
TEST_TIMEOUT_S = 10
"""How long one test may take. A mutant that makes a test hang is caught after this time."""
LIBRARIES = ("blockbuster", "hypothesis", "looptime", "msgspec", "psutil", "pytest_asyncio", "zmq")
"""What nearly every run imports. Importing these takes longer than most files of tests do."""


def find_nearest_tests(module: Path) -> Path:
    """Return the unit tests of a module: its own file, or else the nearest folder."""
    own_file = UNIT_TESTS / module.with_name(f"test_{module.name}")
    candidates = [own_file, *own_file.parents]
    return next(path for path in candidates if (ROOT / path).exists())


def find_package_tests(module: Path) -> Path:
    """Return the unit tests of the package, such as `control`, that holds a module."""
    return find_nearest_tests(Path(module.parts[0], "__init__.py"))


class ScratchCopy:
    """A copy of the repository with its bytecode. Each run of pytest is a fork of this process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._log = folder / "pytest.log"
        for name in ("runtime", "tests"):
            shutil.copytree(ROOT / name, folder / name)
        shutil.copy(ROOT / "pyproject.toml", folder)
        for library in LIBRARIES:
            import_module(library)
        gc.freeze()  # Otherwise each fork would copy the libraries' pages at its first collection.

    def passes(self, tests: list[Path]) -> bool:
        """Run `tests` up to the first failure, and return whether all have passed."""
        process = multiprocessing.get_context("fork").Process(target=self._run_pytest, args=[tests])
        process.start()
        process.join()
        return process.exitcode == pytest.ExitCode.OK

    def catches(self, mutant: Mutant, tests: list[Path]) -> bool:
        """Return whether `tests` fail with `mutant` in the copy."""
        path = self._folder / "runtime" / mutant.path
        source = path.read_bytes()
        _replace_source(path, mutant.apply(source))
        try:
            return not self.passes(tests)
        finally:
            _replace_source(path, source)

    def read_output(self) -> str:
        """Return what the last run has printed."""
        return self._log.read_text()

    def describe_failure(self) -> str:
        """Name the test that has failed in the last run."""
        for line in self.read_output().splitlines():
            if line.startswith(("FAILED ", "ERROR ")):
                return line
        return "A test has hung, or pytest has crashed."

    def _run_pytest(self, tests: list[Path]) -> None:
        os.chdir(self._folder)
        sys.path.insert(0, str(self._folder))
        sys.dont_write_bytecode = False
        with self._log.open("w") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
            os.dup2(log.fileno(), sys.stderr.fileno())
        options = [
            "-xq",
            "--tb=line",
            "--show-capture=no",
            # pytest cannot rewrite the assertions of plugins that are imported already.
            "--assert=plain",
            f"--timeout={TEST_TIMEOUT_S}",
            # An event loop would swallow the exception that the method "signal" raises.
            "--timeout-method=thread",
        ]
        sys.exit(pytest.main([*options, *map(str, tests)]))


def _replace_source(path: Path, source: bytes) -> None:
    path.write_bytes(source)
    # Python would take the old bytecode for a source of the same size from the same second.
    Path(cache_from_source(path)).unlink(missing_ok=True)
