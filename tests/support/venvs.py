"""Make a virtual environment once, however many processes ask for it at the same time.

`python tests/support/venvs.py FOLDER EXTRA` installs this package there, with an extra. The
environments of `tox.ini` share one that way, because torch takes a gigabyte.
"""

import fcntl
import hashlib
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def install(folder: Path, arguments: Sequence[str], inputs: Sequence[Path]) -> None:
    """Run `pip install` in the environment `folder`, unless that was done with the same inputs."""
    prefix = f"installed-{_hash(b''.join(file.read_bytes() for file in inputs))}"
    receipt = folder / f"{prefix}-{_hash(repr(list(arguments)).encode())}"

    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if receipt.exists():
            return
        print(f"installing {arguments[-1]} in {folder}", flush=True)
        if not (folder / "bin" / "pip").exists():
            subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        # Most modules of torch are never imported. Python compiles the others on first use.
        pip = [folder / "bin" / "python", "-m", "pip", "install", "--no-compile"]
        subprocess.run([*pip, *arguments], check=True)
        _add_start_hook(folder)
        # This installation may have replaced versions that one of other inputs had put there.
        for other in folder.glob("installed-*"):
            if not other.name.startswith(prefix):
                other.unlink()
        receipt.touch()


def _add_start_hook(folder: Path) -> None:
    """Have the environment's Python import `collect_rarely.py` at its start, if a variable says so.

    A `sitecustomize` would not do, since many tests give their children a PYTHONPATH of their own.
    """
    packages = Path(sysconfig.get_path("purelib", "venv", vars={"base": folder}))
    for name in ("collect_rarely.py", "collect_rarely.pth"):
        link = packages / name
        link.unlink(missing_ok=True)
        link.symlink_to(ROOT / "tests" / "support" / name)


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def install_project(folder: Path, extra: str) -> None:
    constraints = ROOT / "constraints.txt"
    arguments = ["--constraint", str(constraints), "--editable", f"{ROOT}[{extra}]"]
    install(folder, arguments, inputs=[constraints, ROOT / "pyproject.toml"])


if __name__ == "__main__":
    install_project(Path(sys.argv[1]), sys.argv[2])
