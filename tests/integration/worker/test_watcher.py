"""The watcher thread in real workers: what it reports, and that programs do not notice it."""

from __future__ import annotations

import ctypes
import os
import platform
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from runtime.job import Entry
from runtime.processes.jobdir import locate_worker_file
from runtime.status import watcher_protocol
from runtime.status.pulse import read_pulse
from tests.support import watchers
from tests.support.job import ROOT, Job
from tests.support.worker_process import WorkerProcess, worker_spec, write

pytestmark = pytest.mark.timeout(300)

Launch = Callable[..., Job]

PROGRAMS = Path(__file__).parent / "watcher_programs"
TGKILL = {"x86_64": 234, "aarch64": 131}[platform.machine()]


def start_script(folder: Path, text: str) -> WorkerProcess:
    return WorkerProcess(worker_spec(folder, Entry("script", str(write(folder, "train.py", text)))))


def test_a_program_does_not_notice_its_watcher(launch: Launch) -> None:
    job = launch("--role", "trainer", PROGRAMS / "unnoticed.py", "--token", "secret")
    assert job.wait(120) == 0, job.describe()
    assert "checked" in job.out
    job.assert_nothing_left()


LISTS_ITS_MODULES = """
import os, sys, time

print("ready")
while not os.path.exists("looked"):
    time.sleep(0.02)
print(sorted({"asyncio", "zmq", "torch", "msgspec"} & set(sys.modules)))
"""


def test_pulses_and_looks_import_nothing_heavy(tmp_path: Path) -> None:
    with start_script(tmp_path, LISTS_ITS_MODULES) as worker:
        worker.wait_for("ready")
        watchers.wait_for_next_pulse(worker.spec)
        assert [stack.name for stack in watchers.fetch_state(worker.spec).stacks] == ["MainThread"]
        assert watchers.fetch_arrivals(worker.spec) == []
        assert watchers.ask(worker.spec, b"?") == b""
        (tmp_path / "looked").touch()
        ended = worker.end()
    assert (ended.code, ended.stdout, ended.stderr) == (0, "[]\n", "")


def test_collectives_of_every_kind_are_seen_while_a_rank_is_late(launch: Launch) -> None:
    options = ("--nproc-per-node", "3", "-x", "TORCH_FR_BUFFER_SIZE=100")
    job = launch(*options, PROGRAMS / "collectives.py")
    assert job.wait(280) == 0, job.describe()
    assert job.out.count("checked") == 3
    assert "watcher" not in job.err


HOLDS_THE_GIL = """
import re
from runtime import current_worker

with current_worker().phase("loading"):
    pass
with current_worker().phase("grading", timeout=600):
    print("holding")
    re.match("(a+)+$", "a" * 99 + "b")
"""


def test_phase_and_stack_are_known_while_the_gil_is_held(tmp_path: Path) -> None:
    with start_script(tmp_path, HOLDS_THE_GIL) as worker:
        worker.wait_for("holding")
        pulse = read_pulse(worker.spec)
        assert pulse is not None
        assert (pulse.phase, pulse.phase_timeout_s) == ("grading", 600)

        def signal_main_thread() -> str:
            pid = worker.process.pid
            ctypes.CDLL(None).syscall(TGKILL, pid, pid, watcher_protocol.STACK_SIGNAL)
            return Path(locate_worker_file(worker.spec.address, "stack")).read_text()

        watchers.wait_for(signal_main_thread, lambda text: 'train.py", line 8' in text)
        assert worker.process.poll() is None


IN_PDB = """
import os, pdb, sys, time
from runtime import current_worker

os.mkfifo("keys")
with current_worker().phase("evaluation", timeout=600):
    print("debugging")
    pdb.Pdb(stdin=open("keys"), stdout=sys.stdout, nosigint=True).set_trace()
    time.sleep(600)
"""


def test_a_debugger_is_a_phase_whose_time_counts_for_no_other(tmp_path: Path) -> None:
    with start_script(tmp_path, IN_PDB) as worker:
        worker.wait_for("debugging")
        before = watchers.wait_for_pulse(worker.spec, lambda pulse: pulse.phase == "evaluation")
        with (tmp_path / "keys").open("w") as keys:
            stopped = watchers.wait_for_pulse(worker.spec, lambda p: p.phase == "breakpoint()")
            assert stopped.phase_timeout_s is None
            keys.write("continue\n")
        after = watchers.wait_for_pulse(worker.spec, lambda pulse: pulse.phase == "evaluation")
        assert after.phase_since > before.phase_since


def test_a_program_with_a_package_named_runtime_is_watched_too(tmp_path: Path) -> None:
    write(tmp_path, "runtime/__init__.py", "")
    with start_script(tmp_path, "import runtime, time\nprint('ready')\ntime.sleep(600)") as worker:
        worker.wait_for("ready")
        watchers.wait_for_state(
            worker.spec, lambda state: state.stacks[0].frames[0].code == "time.sleep(600)"
        )


SERVER = """
import asyncio, threading
import runtime
from tests.support import watchers

class Server:
    def __init__(self):
        self.release = threading.Event()

    @runtime.rpc
    def score(self):
        self.release.wait()

    @runtime.rpc
    async def generate(self):
        await asyncio.to_thread(self.release.wait)

    def run(self):
        spec = runtime.current_worker()._spec
        me = runtime.RoleGroup("server")[0]
        calls = [me.call("generate"), me.call("score")]
        threading.Thread(target=self.look, args=[spec], name="looker").start()
        for call in calls:
            call.result()
        watchers.wait_for_pulse(spec, lambda p: p.calls_served == 2 and p.serving_s is None)
        state = watchers.fetch_state(spec)
        print("idle:", [stack.name for stack in state.stacks])

    def look(self, spec):
        try:
            pulse = watchers.wait_for_pulse(spec, lambda p: p.is_waiting and p.serving_s)
            print("waits for:", pulse.waiting_for)
            state = watchers.wait_for_state(spec, lambda state: len(state.served_calls) == 2)
            for stack in state.stacks:
                own = [frame.function for frame in stack.frames if frame.file == __file__]
                print("busy:", "task" if stack.is_task else stack.name, own)
        finally:
            self.release.set()
"""


def test_a_server_shows_its_handlers_and_none_of_the_idle_threads(
    launch: Launch, tmp_path: Path
) -> None:
    write(tmp_path, "app.py", SERVER)
    job = launch("--role", "server", "--entry", "app:Server")
    assert job.wait(120) == 0, job.describe()
    assert "generate()" in job.out.partition("waits for:")[2].splitlines()[0]
    for line in ("MainThread ['run']", "runtime-handlers-0 ['score']", "task ['generate']"):
        assert f"busy: {line}" in job.out
    assert "_monitor_signals" not in job.out
    assert "'runtime-handlers-0'" not in job.out.partition("idle:")[2]


INSIDE_TORCHRUN = """
import os, sys, threading
import torch, torch.distributed as dist
import runtime
from runtime.status.pulse import read_pulse
from tests.support import watchers

dist.init_process_group("gloo")
spec = runtime.init()._spec
dist.barrier()
assert watchers.fetch_state(spec).groups[0].last_entered >= 1
assert sys.argv[0] in open("/proc/self/cmdline").read()
dist.barrier()

def look_for_ever():
    while True:
        try:
            watchers.ask(spec, b"s")
        except OSError:
            return

if dist.get_rank() == 0:
    runtime.shutdown()
    assert read_pulse(spec) is None
else:
    threading.Thread(target=look_for_ever, daemon=True).start()
print("checked")
"""


def test_a_rank_of_torchrun_is_watched_from_init_to_its_end(tmp_path: Path) -> None:
    script = write(tmp_path, "train.py", INSIDE_TORCHRUN)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    done = subprocess.run(
        [*torchrun, "--local-addr", "127.0.0.1", "--nproc-per-node", "2", script],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("checked") == 2
    assert "watcher" not in done.stderr


EVALUATES_IN_A_PHASE = """
import time
import runtime

worker = runtime.current_worker()
worker.report(step=1)
with worker.phase("evaluation"):
    time.sleep(8)
"""


def test_a_job_without_watchers_is_not_taken_for_hung(launch: Launch, tmp_path: Path) -> None:
    script = write(tmp_path, "train.py", EVALUATES_IN_A_PHASE)
    job = launch("-x", "RUNTIME_WATCHER=0", "--hang-timeout", "1", "--on-hang", "fail", script)
    assert job.wait(120) == 0, job.describe()
    assert "no progress" not in job.err
