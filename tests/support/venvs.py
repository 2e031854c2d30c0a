"""Make a virtual environment once, however many processes ask for it at the same time.

`python tests/support/venvs.py FOLDER EXTRA` installs this package there, with an extra. The
environments of `tox.ini` share two that way, because torch takes gigabytes.
"""

import fcntl
import hashlib
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MICROMAMBA_CREATE = ["micromamba", "create", "--yes", "--override-channels", "-c", "conda-forge"]
# Take torch from conda-forge, since the stand-in GPU needs a CPU build and PyPI has none. Take
# Python 3.12, since verl supports no later one.
CONDA_PACKAGES = ("python=3.12", "pytorch=2.13.0=cpu_mkl*", "pip")


def install(
    folder: Path, arguments: Sequence[str], inputs: Sequence[Path], from_conda: Sequence[str] = ()
) -> None:
    """Run `pip install` in the environment `folder`, unless that was done with the same inputs.

    A missing environment is made from conda-forge's packages `from_conda`, or else is a virtual
    environment of the running Python.
    """
    prefix = f"installed-{_hash(b''.join(file.read_bytes() for file in inputs))}"
    receipt = folder / f"{prefix}-{_hash(repr(list(arguments)).encode())}"

    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.with_name(f"{folder.name}.lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if receipt.exists():
            return
        print(f"installing {arguments[-1]} in {folder}", flush=True)
        if not (folder / "bin" / "pip").exists():
            _create(folder, from_conda)
        # Most modules of torch are never imported. Python compiles the others on first use.
        pip = [folder / "bin" / "python", "-m", "pip", "install", "--no-compile"]
        subprocess.run([*pip, *arguments], check=True)
        _add_start_hook(folder)
        if from_conda:
            _link_libstdcxx_into_pyarrow(folder)
        # This installation may have replaced versions that one of other inputs had put there.
        for other in folder.glob("installed-*"):
            if not other.name.startswith(prefix):
                other.unlink()
        receipt.touch()


def _create(folder: Path, from_conda: Sequence[str]) -> None:
    if from_conda:
        subprocess.run([*MICROMAMBA_CREATE, "--quiet", "--prefix", folder, *from_conda], check=True)
    else:
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)


def find_site_packages(folder: Path) -> Path:
    # Resolve the paths, since conda adds a second name for the folder of its Python.
    [packages] = {path.resolve() for path in folder.glob("lib/python*/site-packages")}
    return packages


def _link_libstdcxx_into_pyarrow(folder: Path) -> None:
    """Make pyarrow load conda's libstdc++. After the system's, conda's torch fails to import."""
    link = find_site_packages(folder) / "pyarrow" / "libstdc++.so.6"
    if link.parent.exists() and not link.exists():
        link.symlink_to(folder / "lib" / link.name)


def _add_start_hook(folder: Path) -> None:
    """Have the environment's Python import `collect_rarely.py` at its start, if a variable says so.

    A `sitecustomize` would not do, since many tests give their children a PYTHONPATH of their own.
    """
    packages = find_site_packages(folder)
    for name in ("collect_rarely.py", "collect_rarely.pth"):
        link = packages / name
        link.unlink(missing_ok=True)
        link.symlink_to(ROOT / "tests" / "support" / name)


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def install_project(folder: Path, extra: str) -> None:
    constraints = ROOT / "constraints.txt"
    arguments = ["--constraint", str(constraints), "--editable", f"{ROOT}[{extra}]"]
    from_conda = CONDA_PACKAGES if extra == "test" else ()
    install(folder, arguments, [constraints, ROOT / "pyproject.toml"], from_conda)


if __name__ == "__main__":
    install_project(Path(sys.argv[1]).absolute(), sys.argv[2])
