"""A job runs on a Python whose standard library has renamed its private names."""

import re
import shutil
import sysconfig
from pathlib import Path

from tests.support.job import ROOT

STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))

RENAMED_BY_FILE = {
    "asyncio/locks.py": ["_value"],
    "asyncio/queues.py": ["_getters"],
    "asyncio/events.py": ["_run"],
    "asyncio/base_events.py": ["_run"],
    "concurrent/futures/_base.py": ["_condition", "_state", "_done_callbacks", "FINISHED"],
    "threading.py": ["_active"],
}

# This name is written in C, so it can only be deleted.
SITE_CUSTOMIZE = """
import atexit
del atexit._run_exitfuncs
"""

ROLES = """
import asyncio, atexit, concurrent.futures
from runtime import RoleGroup, rpc

class Server:
    @rpc
    async def double(self, number):
        await asyncio.sleep(0)
        return 2 * number

    @rpc
    def fail(self):
        raise KeyError

def main():
    atexit.register(print, "the exit handler has run")
    server = RoleGroup("server")[0]
    calls = [server.call("double", 21), server.call("fail")]
    done, _ = concurrent.futures.wait(calls)
    print("answers", len(done), calls[0].result(), isinstance(calls[1].exception(), KeyError))
"""

JOB = """
[roles.main]
entry = "roles:main"

[roles.server]
entry = "roles:Server"
driver = false
"""


def make_changed_library(folder):
    """Copy parts of the standard library to `folder`, with other private names."""
    for package in ("asyncio", "concurrent"):
        without_bytecode = shutil.ignore_patterns("__pycache__")
        shutil.copytree(STANDARD_LIBRARY / package, folder / package, ignore=without_bytecode)
    for file, names in RENAMED_BY_FILE.items():
        source = (STANDARD_LIBRARY / file).read_text()
        for name in names:
            source = re.sub(rf"\b{name}\b", f"{name}_renamed", source)
        (folder / file).write_text(source)
    (folder / "sitecustomize.py").write_text(SITE_CUSTOMIZE)


def test_features_say_that_they_are_off_and_the_job_runs(tmp_path, write, launch):
    library = tmp_path / "library"
    make_changed_library(library)
    write("roles.py", ROLES)
    write("job.toml", JOB)

    job = launch("--job", "job.toml", env={"PYTHONPATH": f"{library}:{ROOT}:{tmp_path}"})
    assert job.wait(120) == 0, job.describe()
    job.assert_nothing_left(within=30)
    assert "answers 2 42 True" in job.out
    assert job.out.count("the exit handler has run") == 1
    assert "Traceback" not in job.err
    assert "guarding concurrent.futures.wait and as_completed is off" in job.err

    server_lines = [line for line in job.err.splitlines() if "server" in line]
    for feature in (
        "waking async code from plain methods",
        "handing callbacks to async code in bursts",
        "the quick exit of workers",
    ):
        warnings = [line for line in server_lines if f"{feature} is off, because Python 3." in line]
        assert len(warnings) == 1, job.describe()
