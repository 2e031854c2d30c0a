"""A learner closes its queue in `finally`, and its services feed it again after its restart."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, time
import runtime

CASE = os.environ["CASE"]

def is_first_run():
    return runtime.current_worker().actor_info.restart_count == 0

def act():
    queue = runtime.DataQueue("samples", is_master=CASE == "the service owns it", size=8)
    try:
        while True:
            queue.put("sample")
    finally:
        if is_first_run():
            runtime.kv.put("ending", True)
            if CASE == "still ending":
                next(runtime.kv.watch("restarted"))

class Actor:
    def run(self):
        act()

    @runtime.rpc
    def score(self):
        pass

def learn():
    queue = runtime.DataQueue("samples", is_master=CASE != "the service owns it", size=8)
    if not is_first_run():
        runtime.kv.put("restarted", True)
    try:
        for _ in range(10):
            queue.get(4, min_size=4)
        if is_first_run():
            raise RuntimeError("out of memory")
    finally:
        queue.close()
        next(runtime.kv.watch("ending"))
        time.sleep(0.5 * is_first_run())
    print("trained")
"""
JOB = """
[roles.learner]
entry = "program:learn"
restart = {{ max = 1, together_with = {partners} }}
[roles.actor]
entry = "program:{entry}"
driver = false
"""


@pytest.mark.parametrize(
    "case", ["still ending", "together_with", "still serving", "the service owns it"]
)
def test_the_services_feed_the_restarted_learner(tmp_path, case):
    partners = ["actor"] if case == "together_with" else []
    entry = "Actor" if case == "still serving" else "act"
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "job.toml").write_text(JOB.format(partners=partners, entry=entry))
    command = [sys.executable, "-m", "runtime", "launch", "--timeout", "50", "--job", "job.toml"]
    env = os.environ | {"CASE": case, "HOME": str(tmp_path)}
    ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert "trained" in ended.stdout
