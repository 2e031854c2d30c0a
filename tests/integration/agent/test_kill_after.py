"""A handler that runs longer than its `kill_after` costs its worker a restart."""

TOOLS = """
import faulthandler, io, os, pdb, re, signal, subprocess, sys, time
import psutil
from pytest import raises
import runtime
from runtime import rpc

CHILD = [sys.executable, "-c", "import time; time.sleep(600)", os.getcwd()]

def match_for_ever():
    re.match(r"(a+)+$", "a" * 99 + "b")  # regex

class SlowUser(io.StringIO):
    def readline(self):
        time.sleep(3)
        return "continue"

class Tool:
    @rpc
    def get_pid(self):
        return os.getpid()

    @rpc(kill_after=1)
    def hold_gil(self):
        signal.alarm(0)
        faulthandler.cancel_dump_traceback_later()
        match_for_ever()

    @rpc(kill_after=1, concurrency=4)
    def step(self, hangs):
        if hangs:
            time.sleep(600)  # step
        return "done"

    @rpc(kill_after=600, concurrency=2)
    def think(self):
        time.sleep(600)

    @rpc(kill_after=1.5)
    def run_child(self):
        subprocess.run(CHILD)  # child

    @rpc(kill_after=1)
    def debug(self):
        pdb.Pdb(stdin=SlowUser(), stdout=io.StringIO(), nosigint=True).set_trace()
        time.sleep(1)
        return "done"

    @rpc(kill_after=2)
    def add(self, a, b):
        return a + b

def assert_killed(future, method, limit, comment):
    lines = open(__file__).read().splitlines()
    [line] = [number for number, text in enumerate(lines, 1) if text.endswith(f"# {comment}")]
    with raises(runtime.PeerLostError) as lost:
        future.result()
    expected = f"{method}() ran longer than its kill_after of {limit} s, at tools.py:{line}"
    assert lost.value.cause == expected, lost.value.cause

def main():
    tools = runtime.RoleGroup("tool")
    pids = tools.call("get_pid").result()

    gil = tools[0].call("hold_gil")
    thinking = tools[1].call("think")
    hung = tools[1].call("step", True)
    while not hung.done():  # Calls that end in time do not move the limit of the one that hangs.
        tools[1].call("step", False).exception()
        time.sleep(0.01)
    child = tools[2].call("run_child")
    debugged = tools[3].call("debug")
    queued = tools[3].call("add", 1, 2)  # It waits for longer than its limit.

    assert_killed(gil, "hold_gil", 1, "regex")
    assert_killed(hung, "step", 1, "step")
    assert_killed(thinking, "step", 1, "step")
    assert_killed(child, "run_child", 1.5, "child")
    assert debugged.result() == "done"
    assert queued.result() == 3
    with raises(runtime.ArgumentError, match=r"its signature is add\\(a, b\\)"):
        tools[3].call("add", 1).result()
    with raises(TypeError, match="unsupported operand"):
        tools[3].call("add", 1, "2").result()

    new_pids = tools.call("get_pid").result()
    assert [old == new for old, new in zip(pids, new_pids)] == [False] * 3 + [True]
    commands = [each.info["cmdline"] for each in psutil.process_iter(["cmdline"])]
    assert CHILD not in commands
"""

JOB = """
[roles.main]
entry = "tools:main"

[roles.tool]
entry = "tools:Tool"
total = 4
driver = false
restart = true
"""

GROUP = """
import time
from pytest import raises
import runtime

class Grader:
    @runtime.rpc(kill_after=0.5)
    def grade(self):
        time.sleep(600)

@runtime.rpc(kill_after=1)
def serve_in_driver():
    pass

cluster = runtime.VirtualCluster([1], use_gpus=False)
group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Grader))
cause = r"grade\\(\\) ran longer than its kill_after of 0.5 s, at group.py:8"
with raises(runtime.WorkerFailureError, match=cause):
    group.run_all_workers_single_data("grade").result()
with raises(runtime.MisuseError, match="no worker that its job could kill"):
    runtime.RoleGroup("driver")[0].call("serve_in_driver").result()
cluster.shutdown()
"""


def test_a_role_heals_and_names_the_line_that_hung(write, shell):
    write("tools.py", TOOLS)
    write("job.toml", JOB)

    screen = shell("python -m runtime.launch --log-dir logs --job job.toml")

    _start, *restarts, _end = screen.splitlines()
    assert restarts, screen
    assert all("ran longer than its kill_after" in line for line in restarts), screen


def test_a_class_that_is_sent_to_a_group_keeps_its_limit(write, shell):
    write("group.py", GROUP + "print('checked')")
    assert "checked" in shell("python group.py")
