"""Install the peers that need an environment of their own, and run programs without a network."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench import common, offline

MONARCH = "Monarch 0.7"
RAY = "Ray 2.60"
RAY_DATA = "Ray Data 2.61"
XOSCAR = "xoscar 0.12"
_REQUIREMENTS = {
    "ray": "ray==2.60.0",
    # Add two packages that Ray Data does not declare. It imports typing_extensions, and needs
    # aiohttp to resume from its checkpoint.
    "ray-data": "ray[data]==2.61.0 aiohttp typing_extensions",
    "torchmonarch": "torchmonarch==0.7.0",
    "xoscar": "xoscar==0.12.2",
}


def prepare_python(package: str) -> str:
    """Return the Python of the environment for `package`, which is installed at first use."""
    folder = _locate_folder(package)
    python = str(folder / "bin" / "python")
    distribution = package.partition("-")[0]
    if not any(folder.glob(f"lib/*/site-packages/{distribution}-*.dist-info")):
        print(f"  installing {_REQUIREMENTS[package]} into {folder}", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        requirements = [*_REQUIREMENTS[package].split(), "numpy"]
        install = [python, "-m", "pip", "install", "--quiet", *requirements]
        subprocess.run(install, check=True, stdout=sys.stderr)
    return python


def prepare_torchao() -> str:
    """Return a folder for the import path that has only torchao. Install that at first use."""
    folder = _locate_folder("torchao")
    if not folder.exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "torchao"]
        options = ["--constraint", common.ROOT / "constraints.txt", "--target", folder]
        subprocess.run([*install, *options], check=True, stdout=sys.stderr)
    return str(folder)


def _locate_folder(package: str) -> Path:
    peers = os.environ.get("BENCH_PEERS") or common.ROOT / ".cache" / "bench-peers"
    return Path(peers, f"v-{package}")


def run_offline(
    python: str, module: str, first_on_path: Sequence[str] = (), limit_s: float = 180
) -> common.Metrics:
    """Run `module` where there is only loopback, and return the figures that it wrote."""
    command = offline.wrap([python, "-m", module])
    import_path = os.pathsep.join([*first_on_path, str(common.ROOT)])
    environment = common.make_environment(PYTHONPATH=import_path)
    with common.make_workdir() as cwd:
        with common.start_process_tree(command, cwd=cwd, env=environment) as program:
            common.wait_for_exit(program, cwd, limit_s)
        return common.read_figures(cwd)
