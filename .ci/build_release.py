"""Build the sdist and the wheel in `build/release`, and check what they hold.

`tox run -e release` runs this, and provides uv and twine.
"""

import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "build" / "release"
PACKAGE = ["runtime", "peer_runtime.py"]
ONLY_IN_SDIST = {".gitignore", "LICENSE", "PKG-INFO", "README.md", "pyproject.toml"}


def main() -> None:
    # uv builds the wheel from the sdist, as an installation from source does.
    subprocess.run(["uv", "build", "--quiet", "--clear", "--out-dir", FOLDER, ROOT], check=True)
    [sdist] = FOLDER.glob("*.tar.gz")
    [wheel] = FOLDER.glob("*.whl")
    subprocess.run(["twine", "check", "--strict", sdist, wheel], check=True)

    with tarfile.open(sdist) as archive:
        sdist_files = {name.partition("/")[2] for name in archive.getnames()}
    with zipfile.ZipFile(wheel) as archive:
        wheel_files = {name for name in archive.namelist() if ".dist-info/" not in name}

    listing = subprocess.check_output(["git", "ls-files", *PACKAGE], cwd=ROOT, text=True)
    package_files = set(listing.splitlines())
    problems = list_differences(sdist.name, sdist_files, package_files | ONLY_IN_SDIST)
    problems += list_differences(wheel.name, wheel_files, package_files)
    if problems:
        sys.exit("\n".join(problems))


def list_differences(archive: str, files: set[str], expected: set[str]) -> list[str]:
    missing = [f"{archive} lacks {name}" for name in sorted(expected - files)]
    surplus = [f"{archive} should not hold {name}" for name in sorted(files - expected)]
    return missing + surplus


if __name__ == "__main__":
    main()
