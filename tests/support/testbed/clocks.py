"""Let the wall clocks of test hosts differ, which namespaces cannot do."""

import subprocess
from pathlib import Path

_SOURCE = Path(__file__).with_name("clock_offset.c")


def build_library(folder: Path) -> Path:
    """Compile the library that moves a process's wall clock, and return its path."""
    library = folder / "clock_offset.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-O2", "-o", library, _SOURCE, "-ldl"], check=True)
    return library


def make_environment(library: Path, offset_file: Path | str) -> dict[str, str]:
    """Return the variables with which a clock is ahead by the seconds in `offset_file`."""
    return {"LD_PRELOAD": str(library), "CLOCK_OFFSET_FILE": str(offset_file)}
