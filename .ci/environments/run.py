"""Test the built wheel with other versions of Python and torch, or renew the pins of those.

`docs/contributing/environments.md` describes the environments. tox runs this, and provides uv.
"""

import argparse
import fcntl
import glob
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "peer-runtime-ci"
MICROMAMBA_CREATE = ["micromamba", "create", "--yes", "--override-channels", "-c", "conda-forge"]


class Recipe(NamedTuple):
    """What the pins of an environment are made from, besides the extra `test`."""

    python: str
    resolution: str = "highest"
    conda_torch: str | None = None
    left_out: tuple[str, ...] = ()
    limits: tuple[str, ...] = ()
    added: tuple[str, ...] = ()


RECIPES = {
    "oldest": Recipe(
        python="3.12",
        resolution="lowest-direct",
        conda_torch="2.5",
        # torchao needs a newer torch. The other two would lift pyarrow above its floor.
        left_out=("torch", "torchao", "datasets", "trl"),
        # The package sets no floor, and the first releases cannot even be built.
        limits=("cryptography>=50",),
    ),
    # With awscrt, boto3 signs requests and reads their bodies in another way.
    "newest": Recipe(python="3.15", added=("botocore[crt]",)),
    # From 2.15 on, torch has another backend for NCCL. This keeps the old one under test.
    "python314": Recipe(python="3.14", limits=("torch<2.15",)),
}


def test_wheel(name: str, pytest_arguments: list[str]) -> int:
    """Install a new wheel in the environment, run its tests, and return pytest's exit code."""
    environment = CACHE / name
    python = environment / "bin" / "python"

    with lock_environment(name), tempfile.TemporaryDirectory() as temporary:
        build_environment(name)

        folder = Path(temporary)
        run("uv", "build", "--quiet", "--wheel", "--python", python, "--out-dir", folder, ROOT)
        [wheel] = folder.glob("*.whl")
        run("uv", "pip", "install", "--python", python, "--no-deps", "--reinstall", wheel)
        # This fails if pyproject.toml asks for more than the pins give.
        run("uv", "pip", "check", "--python", python)
        add_start_hook(python)

        # The tests put their root on the import path, also that of their jobs. So they run in a
        # copy of the clone that lacks the package.
        # Tests that run beside us write bytecode, by way of files that vanish at once.
        bytecode = shutil.ignore_patterns("__pycache__")
        for part in ("bench", "examples", "tests"):
            shutil.copytree(ROOT / part, folder / part, ignore=bytecode)
        shutil.copy(ROOT / "pyproject.toml", folder)
        shutil.copy(HERE / "test_installed.py", folder / "tests" / "smoke")

        command = [python, "-m", "pytest", "-q", "--durations=10"]
        command += ["-p", "tests.support.no_skips", "-p", "tests.support.flaky"]
        command += pytest_arguments or list_tests(name)
        return subprocess.run(command, cwd=folder).returncode


def add_start_hook(python: Path) -> None:
    """Install `collect_rarely.py` as a copy, since the environment outlives this clone."""
    packages = read_output(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))")
    for name in ("collect_rarely.py", "collect_rarely.pth"):
        shutil.copy(ROOT / "tests" / "support" / name, packages.strip())


@contextmanager
def lock_environment(name: str) -> Iterator[None]:
    """Keep runs in other clones out, which would replace the wheel under our tests."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def list_tests(name: str) -> list[str]:
    tests = []
    for line in read_lines(HERE / "tests.txt") + read_lines(HERE / name / "tests.txt"):
        # What matches no file is left to pytest, which finds the test or fails.
        matches = glob.glob(line, root_dir=ROOT, recursive=True)
        tests += sorted(matches) or [line]
    return tests


def build_environment(name: str) -> None:
    """Build the environment anew, unless it was built from the same pins."""
    environment = CACHE / name
    conda_pins = HERE / name / "conda.txt"
    pip_pins = HERE / name / "pip.txt"
    pins = read_lines(conda_pins) + read_lines(pip_pins)
    receipt = environment / "built-from.txt"
    if receipt.exists() and read_lines(receipt) == pins:
        return

    need_micromamba()
    if environment.exists():
        shutil.rmtree(environment)
    run(*MICROMAMBA_CREATE, "--quiet", "--prefix", environment, *read_lines(conda_pins))
    python = environment / "bin" / "python"
    run("uv", "pip", "install", "--python", python, "--no-deps", "--requirements", pip_pins)
    receipt.write_text("\n".join(pins))


def renew_pins(name: str, recipe: Recipe) -> None:
    need_micromamba()
    wanted = [f"python={recipe.python}"]
    if recipe.conda_torch:
        wanted.append(f"pytorch-cpu={recipe.conda_torch}")

    with tempfile.TemporaryDirectory() as temporary:
        unused_prefix = Path(temporary) / name
        plan = read_output(*MICROMAMBA_CREATE, "--dry-run", "--json", "-p", unused_prefix, *wanted)
        versions = {each["name"]: each["version"] for each in json.loads(plan)["actions"]["LINK"]}
        packages = [spec.partition("=")[0] for spec in wanted]
        conda_pins = "".join(f"{package}={versions[package]}\n" for package in packages)

        excludes = Path(temporary) / "excludes.txt"
        excludes.write_text("\n".join(recipe.left_out))
        limits = Path(temporary) / "limits.txt"
        limits.write_text("\n".join(recipe.limits))
        added = Path(temporary) / "added.in"
        added.write_text("\n".join(recipe.added))
        command = ["uv", "pip", "compile", "--quiet", "--no-header", "--no-annotate"]
        command += ["--python", sys.executable, "--python-version", versions["python"]]
        command += ["--resolution", recipe.resolution, "--excludes", str(excludes)]
        command += ["--constraints", str(limits)]
        pip_pins = read_output(*command, "--extra", "test", ROOT / "pyproject.toml", added)

    header = "# Written by `tox run -e renew-pins`.\n"
    (HERE / name / "conda.txt").write_text(header + conda_pins)
    (HERE / name / "pip.txt").write_text(header + pip_pins)


def need_micromamba() -> None:
    if shutil.which("micromamba") is None:
        sys.exit("micromamba is not on PATH. Install it: it gets other Pythons from conda-forge.")


def read_lines(path: Path) -> list[str]:
    """Return the lines of a file that are neither empty nor comments."""
    return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def read_output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=[*RECIPES, "build-environments", "renew-pins"])
    parser.add_argument("pytest_arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()

    if options.task == "renew-pins":
        for name, recipe in RECIPES.items():
            renew_pins(name, recipe)
    elif options.task == "build-environments":
        for name in RECIPES:
            with lock_environment(name):
                build_environment(name)
    else:
        sys.exit(test_wheel(options.task, options.pytest_arguments))


if __name__ == "__main__":
    main()
