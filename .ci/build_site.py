"""Build the manual as a site in `build/site`. `tox run -e docs` runs this.

Zensical 0.1.6 reads its whole source folder, also what it is told to exclude, and hangs in a clone
that holds the tests' environments. So it gets a copy of the files that git tracks.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SITE = Path("build", "site")
TIMEOUT_S = 300


def main() -> None:
    listing = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True)
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary)
        for name in listing.splitlines():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)

        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        subprocess.run(command, cwd=copy, check=True, timeout=TIMEOUT_S)
        shutil.rmtree(ROOT / SITE, ignore_errors=True)
        shutil.copytree(copy / SITE, ROOT / SITE)


if __name__ == "__main__":
    main()
