"""Unpack the Slurm of one of Debian's suites into `build/`, without installing it.

apt works on a list of sources, a database and a cache of its own there, so the machine's packages
and sources stay as they are.
"""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

from tests.support.needs import need
from tests.support.venvs import ROOT

SUITE = os.environ.get("RUNTIME_TEST_SLURM", "trixie")
"""The suite whose Slurm is tested: "bookworm" has 22.05, "trixie" 24.11, and "sid" the newest."""

_MIRROR = "http://deb.debian.org/debian"
_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_PACKAGES = ("slurmd", "slurmctld", "slurm-client")
# Drop the machine's hooks, since they would clean the machine's own cache.
_APT_SETTINGS = """\
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
Dir::Etc::SourceList "{folder}/sources.list";
Dir::Etc::SourceParts "{folder}/empty";
Dir::State "{folder}";
Dir::State::Status "{folder}/status";
Dir::Cache "{folder}";
Acquire::Languages "none";
APT::Sandbox::User "root";
"""


def unpack_slurm(suite: str = SUITE) -> Path:
    """Return a folder like /usr with a suite's Slurm and its libraries. Fetch them only once."""
    need(shutil.which("apt-get") and _KEYRING.exists(), "apt and debian-archive-keyring")
    folder = ROOT / "build" / "slurm" / suite
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "usr").exists():
            work = folder / "work"
            shutil.rmtree(work, ignore_errors=True)
            _download(suite, work)
            _extract(work).rename(folder / "usr")
            shutil.rmtree(work)
    return folder / "usr"


def _download(suite: str, folder: Path) -> None:
    """Download Slurm and all that it depends on, as for a system that has no packages yet."""
    for name in ("lists/partial", "archives/partial", "empty"):
        (folder / name).mkdir(parents=True)
    (folder / "status").touch()
    (folder / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {_MIRROR} {suite} main\n")
    (folder / "apt.conf").write_text(_APT_SETTINGS.format(folder=folder))
    apt = ["apt-get", "-qq", "--config-file", folder / "apt.conf"]
    subprocess.run([*apt, "update", "--error-on=any"], check=True)
    download = ["install", "--download-only", "--no-install-recommends"]
    subprocess.run([*apt, *download, *_PACKAGES], check=True)


def _extract(folder: Path) -> Path:
    """Extract Slurm and the libraries, but no other programs. Return their /usr."""
    files = folder / "files"
    for package in (folder / "archives").glob("*.deb"):
        if package.name.startswith(("slurm", "lib", "zlib")):
            subprocess.run(["dpkg-deb", "--extract", package, files], check=True)
    # Some suites name a program such as slurmd-wlm, and link it only during the installation.
    for program in files.glob("usr/*bin/*-wlm"):
        program.with_name(program.name.removesuffix("-wlm")).symlink_to(program.name)
    return files / "usr"
