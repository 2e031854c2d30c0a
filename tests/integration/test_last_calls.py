"""The calls that a driver leaves open get time to finish, also if it still keeps queued items."""

import os
import subprocess
import sys

PROGRAM = """
import asyncio
import runtime

class Log:
    @runtime.rpc
    async def write(self, delay_s):
        await asyncio.sleep(delay_s)

def train():
    log = runtime.RoleGroup("log")[0]
    log.call("write", 0).result()
    runtime.DataQueue("samples", is_master=True).put("sample")
    log.call("write", 0.5).add_done_callback(lambda call: print("error:", call.exception()))
"""
JOB = """
[roles.trainer]
entry = "program:train"
[roles.log]
entry = "program:Log"
driver = false
"""
LONG_GRACE = "from runtime.calls import dropped\ndropped._GRACE_S = 50  # For a busy machine.\n"


def run_job(folder, program):
    (folder / "program.py").write_text(program)
    (folder / "job.toml").write_text(JOB)
    command = [sys.executable, "-m", "runtime", "launch", "--timeout", "50", "--job", "job.toml"]
    env = os.environ | {"HOME": str(folder)}
    ended = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended


def test_the_services_run_until_the_last_calls_of_a_queues_owner_have_ended(tmp_path):
    assert "error: None" in run_job(tmp_path, LONG_GRACE + PROGRAM).stdout


SLOW_CALLS = """
    for _ in range(4):
        log.call("write", 500)
    runtime.RoleGroup("log").call("write", 500)
"""


def test_its_calls_that_take_longer_get_one_warning(tmp_path):
    beginning, _, _ = PROGRAM.rpartition("    log.call")
    warnings = run_job(tmp_path, beginning + SLOW_CALLS).stderr
    assert warnings.count("dropped 5 of the calls of log.write()") == 1, warnings
    assert "never retrieved" not in warnings
