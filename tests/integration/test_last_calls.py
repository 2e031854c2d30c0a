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


def test_the_services_run_until_the_last_calls_of_a_queues_owner_have_ended(tmp_path):
    (tmp_path / "program.py").write_text(LONG_GRACE + PROGRAM)
    (tmp_path / "job.toml").write_text(JOB)
    command = [sys.executable, "-m", "runtime", "launch", "--timeout", "50", "--job", "job.toml"]
    env = os.environ | {"HOME": str(tmp_path)}
    ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert "error: None" in ended.stdout
