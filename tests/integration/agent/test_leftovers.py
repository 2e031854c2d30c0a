"""What a worker has started is gone before another worker takes its place."""

import subprocess
import sys

PROGRAM = '''
import fcntl, os, signal, subprocess, sys, time
from multiprocessing import shared_memory
from pathlib import Path

import runtime

# A lock on a file stands for a GPU. The memory makes the exit of its holder take a while.
HOLD = """
import fcntl, mmap, os, sys, time
if sys.argv[2] == "daemon" and os.fork():
    os._exit(0)
if sys.argv[2] != "child":
    os.setsid()
file = open(sys.argv[1], "w")
fcntl.flock(file, fcntl.LOCK_EX)
memory = mmap.mmap(-1, 64 << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE)
print(flush=True)
time.sleep(600)
"""
WAYS = ["child", "session", "daemon"]


def hold(owner):
    for way in WAYS:
        command = [sys.executable, "-S", "-c", HOLD, f"{owner}.{way}", way]
        subprocess.Popen(command, stdout=subprocess.PIPE, env={}).stdout.readline()


def find_held(owner):
    held = []
    for way in WAYS:
        with open(f"{owner}.{way}", "w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                held.append(way)
    return held


class Engine:
    def __init__(self):
        self.name = runtime.current_worker().actor_info.name
        self.held_at_start = find_held(self.name)
        hold(self.name)
        self.memory = shared_memory.SharedMemory(create=True, size=16)

    @runtime.rpc
    def describe(self):
        return self.held_at_start, self.memory.name

    @runtime.rpc
    def die(self):
        os.kill(os.getpid(), signal.SIGKILL)


def start_server():
    hold("server")


def look_at_server():
    Path("seen.tmp").write_text(repr(find_held("server")))
    os.rename("seen.tmp", "seen")


def build_role(name, entry):
    return runtime.JobBuilder().role(name).run(entry).not_driver()


def look_from_new_role(name):
    runtime.add_roles(build_role(name, look_at_server).build())
    while not os.path.exists("seen"):
        time.sleep(0.02)
    seen = Path("seen").read_text()
    os.unlink("seen")
    return seen


def drive():
    engines = runtime.RoleGroup("engine")
    (_, memory), _ = engines.call("describe").result()
    engines[0].call("die").exception()
    print("successor finds", engines[0].call("describe").result()[0])
    print("shared memory is left:", os.path.exists(f"/dev/shm/{memory}"))
    print("neighbour keeps", find_held("engine-1"))

    runtime.remove_role("engine")
    print("removal leaves", find_held("engine-0") + find_held("engine-1"))

    runtime.add_roles(build_role("server", start_server).build())
    while True:
        error = runtime.RoleGroup("server")[0].call("nothing").exception()
        if isinstance(error, runtime.PeerLostError):
            break
        time.sleep(0.05)
    print("a return leaves", look_from_new_role("first"))
    runtime.remove_role("server")
    print("the next role finds", look_from_new_role("second"))


if __name__ == "__main__":
    job = build_role("engine", Engine).total(2).restart().role("driver").run(drive)
    with runtime.start(job.build()) as run:
        sys.exit(run.wait())
'''


def test_a_workers_processes_are_gone_before_its_place_is_taken(write, tmp_path):
    command = [sys.executable, write("program.py", PROGRAM)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "successor finds []" in output
    assert "shared memory is left: False" in output
    assert "neighbour keeps ['child', 'session', 'daemon']" in output
    assert "removal leaves []" in output
    assert "a return leaves ['child', 'session', 'daemon']" in output
    assert "the next role finds []" in output
