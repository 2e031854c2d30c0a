"""Install DeepSpeed and Megatron-Core apart from the other libraries of the tests.

accelerate imports DeepSpeed wherever it is installed, which would slow down every test of Trainer.
"""

import os
from pathlib import Path

from tests.support import venvs
from tests.support.gpus import ROOT, standin_env


def install_large_trainers() -> Path:
    """Install them once, and return the folder to put before this environment's packages."""
    venv = ROOT / "build" / "large-trainers"
    requirements = ROOT / "tests" / "libraries" / "requirements.txt"
    venvs.install(venv, ["--no-deps", "-r", str(requirements)], inputs=[requirements])
    return venvs.find_site_packages(venv)


def make_large_trainers_env(gpu_count: int) -> dict[str, str]:
    """Return the variables that give a child process both libraries, and stand-in GPUs."""
    env = standin_env(gpu_count)
    env["PYTHONPATH"] += os.pathsep + str(install_large_trainers())
    return env
