"""`runtime.init()` in ranks that torchrun, srun and mpirun have started."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from runtime.checkpoint.format import manifests
from runtime.storage.folder import FolderStore
from tests.support import processes
from tests.support.embedded_script import PLAIN, TORCHRUN, Write
from tests.support.job import MARKER, ROOT, Job
from tests.support.needs import need
from tests.support.testbed.waiting import wait_for

pytestmark = pytest.mark.timeout(180)  # torch is imported two to eight times in a test

INSIDE = """
    import asyncio, os, threading, runtime

    async def inside():
        runtime.init(timeout=60)  # blocks the loop, as it says

    if os.environ["OMPI_COMM_WORLD_RANK"] == "0":
        asyncio.run(inside())
    else:
        thread = threading.Thread(target=runtime.init, kwargs={"timeout": 60})
        thread.start()
        thread.join()
"""
# Ranks share their output: a line is one write.
RESTARTED = """
    import os, signal, sys, runtime
    import torch, torch.distributed as dist
    from runtime import PeerLostError, RoleGroup, barrier, rpc

    def group():
        dist.init_process_group("gloo")
        ones = torch.ones(1)
        dist.all_reduce(ones)
        assert ones.item() == 2

    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    if attempt == 1:
        group()
    worker = runtime.init(timeout=60)
    assert runtime.init(timeout=60) is worker is runtime.current_worker()
    me = worker.actor_info
    assert me.restart_count == attempt
    if attempt == 2:
        group()

    @rpc
    def die(how):
        os._exit(1) if how == "exit" else os.kill(os.getpid(), signal.SIGKILL)

    def kill(rank, how):
        barrier("ready", timeout=20)
        if me.rank != rank:
            told_to_stop = []  # torchrun may be quicker than we are
            signal.signal(signal.SIGTERM, lambda *_: told_to_stop.append(True))
            try:
                RoleGroup("default")[rank].call(die, how).result(20)
            except PeerLostError as lost:
                os.write(1, f"LOST {attempt} {lost.rank} {lost.cause}\\n".encode())
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if told_to_stop:
                os.kill(os.getpid(), signal.SIGTERM)
        signal.pause()

    match attempt:
        case 0: kill(1, "exit")
        case 1: kill(0, "SIGKILL")
    barrier("end", timeout=20)
    os.write(1, f"DONE {me.rank} {attempt}\\n".encode())
"""


class Outside:
    """Somebody else's job, and what is left of it."""

    def __init__(self, folder: Path) -> None:
        self.marker = f"{MARKER}={uuid.uuid4().hex}"
        # A short path: that of a unix socket has 107 bytes.
        self._runtime = Path(tempfile.mkdtemp(prefix="rt-", dir="/tmp"))
        name, _, value = self.marker.partition("=")
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("RUNTIME_", "SLURM_"))}
        self.env = {**kept, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), name: value}
        self.env["RUNTIME_TMPDIR"] = str(self._runtime)
        self._output = folder / "output"
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, *argv: object, **env: str) -> subprocess.Popen[bytes]:
        """In a file, not a pipe: whoever holds it open afterwards must not keep us waiting."""
        with self._output.open("ab") as file:
            words = [str(word) for word in argv]
            started = subprocess.Popen(words, env={**self.env, **env}, stdout=file, stderr=file)
        self._started.append(started)
        return started

    def start_ranks(
        self, count: int, script: Path, of: int | None = None
    ) -> list[subprocess.Popen[bytes]]:
        """As mpirun does, whose ranks know of each other by these variables alone."""
        job = str(uuid.uuid4().int % 10**9)
        for rank in range(count):
            said = {
                "RANK": rank,
                "SIZE": of or count,
                "LOCAL_RANK": rank,
                "LOCAL_SIZE": of or count,
            }
            env = {f"OMPI_COMM_WORLD_{name}": str(value) for name, value in said.items()}
            self.start(sys.executable, script, PMIX_NAMESPACE=job, **env)
        return self._started[-count:]

    def run(self, *words: object) -> subprocess.CompletedProcess[str]:
        """Run Python beside the job, as its user would."""
        argv = [sys.executable, *map(str, words)]
        return subprocess.run(argv, env=self.env, text=True, capture_output=True, timeout=120)

    def wait(self, timeout: float = 150.0) -> list[int]:
        """The exit codes."""
        until = time.monotonic() + timeout
        try:
            return [one.wait(max(0.1, until - time.monotonic())) for one in self._started]
        except subprocess.TimeoutExpired:
            pytest.fail(f"not ended within {timeout} s:\n{self.output()}")

    def output(self) -> str:
        return self._output.read_text(errors="replace") if self._output.exists() else ""

    def lines(self, first: str) -> list[str]:
        """The lines that begin with that word, sorted."""
        return sorted(line for line in self.output().splitlines() if line.startswith(first))

    def assert_nothing_left(self, within: float = 5.0) -> None:
        until = time.monotonic() + within
        while left := [*processes.with_marker(self.marker), *self._runtime.iterdir()]:
            assert time.monotonic() < until, f"left: {left}\n{self.output()}"
            time.sleep(0.02)

    def close(self) -> None:
        for process in processes.with_marker(self.marker):
            os.kill(process.pid, signal.SIGKILL)
        for started in self._started:
            started.wait()
        shutil.rmtree(self._runtime, ignore_errors=True)


@pytest.fixture
def outside(tmp_path: Path) -> Iterator[Outside]:
    job = Outside(tmp_path)
    yield job
    job.close()


def test_two_restarts_in_a_row_under_torchrun(outside: Outside, write: Write) -> None:
    """The process group comes not at all, before `init`, after it.

    Rank 0 serves the store: that of the agents keeps gloo's old addresses, which torch itself does
    not survive.
    """
    script = write("train.py", RESTARTED)
    words = ("--standalone", "--nproc-per-node=2", "--max-restarts=2", "--monitor-interval=0.3")
    outside.start(*TORCHRUN, *words, script, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")
    assert outside.wait() == [0], outside.output()
    lost = ["LOST 0 1 exit 1", "LOST 1 0 SIGKILL"]
    assert outside.lines("LOST") == lost, outside.output()
    assert outside.lines("DONE") == ["DONE 0 2", "DONE 1 2"]
    outside.assert_nothing_left()


def test_mpirun_on_one_host_needs_nothing(outside: Outside, write: Write) -> None:
    need(shutil.which("mpirun"), "Open MPI's mpirun")
    script = write(
        "train.py",
        INSIDE
        + PLAIN
        + """
    if me.rank == 0:
        child = os.fork()
        if child == 0:  # as a DataLoader's worker
            try:
                kv.get("x")
            except runtime.MisuseError as error:
                os._exit("forked from a worker" in str(error))
            os._exit(2)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
    barrier("forked", timeout=20)
    runtime.shutdown()
    runtime.shutdown()
    try:
        runtime.init()
    except runtime.MisuseError as error:
        os.write(1, f"AGAIN {error}\\n".encode())  # With print, the lines may mix.
    """,
    )
    words = ("--allow-run-as-root", "--oversubscribe", "-n", 2)
    outside.start("mpirun", *words, sys.executable, script)
    assert outside.wait() == [0], outside.output()
    (result,) = outside.lines("RESULT")
    assert result.startswith("RESULT [0, 1] ")
    again = (
        "AGAIN this process has left its job, and runtime.init() cannot be called again after "
        "runtime.shutdown()"
    )
    assert outside.lines("AGAIN") == [again, again]
    outside.assert_nothing_left()


def test_the_agent_outlives_the_rank_that_started_it_and_ranks_outlive_the_agent(
    outside: Outside, write: Write
) -> None:
    script = write(
        "train.py",
        """
        import os, signal, runtime
        from runtime import BarrierBroken, PeerLostError, RoleGroup, barrier, kv, rpc

        worker = runtime.init(timeout=60)

        @rpc
        def die():
            os.kill(os.getpid(), signal.SIGKILL)

        if worker.actor_info.rank == 0:
            signal.pause()
        try:
            RoleGroup("default")[0].call(die).result(20)
        except PeerLostError as lost:
            os.write(1, f"LOST {lost.rank} {lost.cause}\\n".encode())
        kv.put("still", "here")
        try:
            barrier("never", timeout=20)
        except BarrierBroken as broken:
            print("BROKEN", broken.missing, kv.get("still"), flush=True)
        os.kill(worker._spec.agent_pid, signal.SIGKILL)
        try:
            kv.get("still")
        except runtime.RuntimeFault as error:
            print("CUT", error, flush=True)
        """,
    )
    outside.start_ranks(2, script)
    assert outside.wait() == [-signal.SIGKILL, 0], outside.output()
    assert outside.lines("LOST") == ["LOST 0 SIGKILL"]
    assert outside.lines("BROKEN") == ["BROKEN ['default-0'] here"], outside.output()
    (cut,) = outside.lines("CUT")
    assert "the master cannot be reached" in cut
    outside.assert_nothing_left()


def test_in_a_job_of_our_own_init_is_the_current_worker(
    launch: Callable[..., Job], write: Write
) -> None:
    job = launch(
        write(
            "train.py",
            """
            import runtime
            worker = runtime.init()
            assert worker is runtime.current_worker()
            runtime.shutdown()
            runtime.kv.put("x", worker.actor_info.rank)
            print("value", runtime.kv.get("x"))
            """,
        )
    )
    assert job.wait() == 0
    assert "value 0" in job.out


def test_ranks_that_never_call_init_are_named(outside: Outside, write: Write) -> None:
    script = write("train.py", "import runtime\nruntime.init(timeout=1)\n")
    outside.start_ranks(1, script, of=3)
    assert outside.wait() == [1]
    said = (
        "RendezvousError: ranks 1, 2 have not called runtime.init() within 1 s (all 3 ranks of "
        "mpirun"
    )
    assert said in outside.output(), outside.output()
    outside.assert_nothing_left()


def test_the_example_trains_under_torchrun_and_asks_all_ranks(outside: Outside) -> None:
    script = ROOT / "examples" / "torchrun" / "train.py"
    outside.start(*TORCHRUN, "--standalone", "--nproc-per-node=2", script)
    assert outside.wait() == [0], outside.output()
    (line,) = outside.lines("loss by rank")
    losses = [float(word) for word in line.partition(": ")[2].split(", ")]
    assert len(losses) == 2
    assert max(losses) < 0.01
    outside.assert_nothing_left()


def test_the_script_of_the_manual_runs_with_virtual_local_ranks(
    outside: Outside, write: Write
) -> None:
    """`tests/examples/test_docs.py` runs it without that option."""
    page = (ROOT / "docs" / "from-torchrun.md").read_text()
    script = write("train.py", page.partition("```python\n")[2].partition("```")[0])
    outside.start(*TORCHRUN, "--standalone", "--nproc-per-node=2", "--virtual-local-rank", script)
    assert outside.wait() == [0], outside.output()
    assert outside.lines("losses") == ["losses: [1.0, 0.5]"]
    outside.assert_nothing_left()


@pytest.mark.parametrize("ctrl_c", [False, True])
def test_a_master_that_never_answers_does_not_hold_init(
    outside: Outside, write: Write, ctrl_c: bool
) -> None:
    script = write("train.py", f"import runtime\nruntime.init(timeout={300 if ctrl_c else 1})\n")
    env = {"TORCHELASTIC_RUN_ID": "x", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    env |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    with socket.create_server(("127.0.0.1", 0)) as mute:
        rank = outside.start(sys.executable, script, MASTER_PORT=str(mute.getsockname()[1]), **env)
        with mute.accept()[0], mute.accept()[0]:  # our probe, then torch
            if ctrl_c:
                rank.send_signal(signal.SIGINT)
            assert outside.wait(30) == [-signal.SIGINT if ctrl_c else 1], outside.output()
    assert ctrl_c or "the process that answers there is not this job's TCPStore" in outside.output()


def test_a_hung_rank_is_named_on_stderr_and_killed_if_that_is_asked_for(
    outside: Outside, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outside.env |= {"RUNTIME_HANG_TIMEOUT": "2", "RUNTIME_ON_HANG": "restart"}
    outside.start_ranks(2, ROOT / "tests/support/hang_program.py")
    assert outside.wait()[1] == -signal.SIGKILL, outside.output()
    assert outside.lines("waited for  default-1"), outside.output()
    assert "default-1 is killed (RUNTIME_ON_HANG=restart)" in outside.output()
    outside.assert_nothing_left()


def test_a_rank_is_killed_for_a_handler_that_outlasts_its_kill_after(
    outside: Outside, write: Write
) -> None:
    program = """
        import time, runtime

        @runtime.rpc(kill_after=0.5)
        def step():
            time.sleep(600)

        runtime.init(timeout=60)
        runtime.RoleGroup("default").call(step).result()
    """
    outside.start_ranks(1, write("hangs.py", program))
    assert outside.wait() == [-signal.SIGKILL], outside.output()
    outside.assert_nothing_left()
    assert "step() ran longer than its kill_after of 0.5 s, at hangs.py:5" in outside.output()


WATCHED = """
    import os, time, runtime

    @runtime.rpc
    def get_rank():
        return runtime.current_worker().actor_info.rank

    def train_on():
        while not os.path.exists("end"):
            time.sleep(0.05)

    runtime.init(timeout=60).report(step=7, loss=0.25)
    runtime.barrier("up")
    open("up", "w").close()
    train_on()
"""
NOTEBOOK = """
    import pytest, runtime

    with runtime.attach() as run:
        assert run.group("default").call("get_rank").result(60) == [0, 1]
        assert list(run.status().roles) == ["default"]
        for refused in (run.wait, run.restart, lambda: run.stop(force=True)):
            with pytest.raises(runtime.RuntimeFault, match="another launcher"):
                refused()
"""


def test_commands_find_the_job_and_leave_its_processes_and_its_outcome_to_its_launcher(
    outside: Outside, write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    outside.env["HOME"] = str(tmp_path)
    ranks = outside.start_ranks(2, write("train.py", WATCHED))
    wait_for((tmp_path / "up").exists, "the ranks", 120)
    for command, shown in [("status", "loss=0.25"), ("stack", "train_on"), ("why", "time went")]:
        wait_for(lambda: shown in outside.run("-m", "runtime", command).stdout, command, 60)  # noqa: B023
    for words in (["stop", "--force"], ["logs"]):
        refusal = outside.run("-m", "runtime", *words)
        assert refusal.returncode == 1
        (line,) = refusal.stderr.splitlines()
        assert "another launcher, such as torchrun, owns the processes" in line
    notebook = outside.run(write("notebook.py", NOTEBOOK))
    assert notebook.returncode == 0, notebook.stderr

    dashboard = outside.start(sys.executable, "-m", "runtime", "dashboard")
    wait_for(lambda: outside.lines("http"), "the dashboard", 60)
    (url,) = outside.lines("http")

    def read_headline() -> tuple[str, str]:
        with urllib.request.urlopen(f"{url}overview.json") as answer:
            headline = json.load(answer)["data"]["headline"]
        return headline["title"], headline["tone"]

    assert read_headline() == ("Running", "good")
    (tmp_path / "end").touch()
    assert [rank.wait(60) for rank in ranks] == [0, 0], outside.output()
    wait_for(lambda: read_headline() == ("Ended", "plain"), "a neutral end", 60)
    dashboard.terminate()
    outside.wait()
    outside.assert_nothing_left()
    assert not (tmp_path / ".runtime").exists()


HOLDING = """
    import os, signal, sys, runtime

    worker = runtime.init(timeout=60)
    rank = worker.actor_info.rank
    checkpoints = runtime.CheckpointManager("steps")
    if os.path.exists("agent"):
        open(f"restoring{rank}", "w").close()
        assert checkpoints.restore({f"own{rank}": None}) == {f"own{rank}": 7 + rank}
        checkpoints.save({f"own{rank}": 0}, 9, durable=False)
        sys.exit(0)

    checkpoints.save({f"own{rank}": 7 + rank}, 7, durable=False)
    runtime.barrier("held")
    if rank == 0:
        signal.pause()
    checkpoints.save({f"own{rank}": 0}, 8, durable=False)
    with open("agent", "w") as file:
        file.write(str(worker._spec.agent_pid))
    sys.exit(3)
"""


@pytest.mark.parametrize(("saving_ranks", "exit_code"), [("(0, 1)", 0), ("(0,)", 1)])
def test_the_last_rank_to_end_answers_for_the_step_in_memory(
    outside: Outside, write: Write, tmp_path: Path, saving_ranks: str, exit_code: int
) -> None:
    program = f"""
    import runtime, sys

    def main():
        worker = runtime.init(timeout=60)
        rank = worker.actor_info.rank
        if rank in {saving_ranks}:
            runtime.CheckpointManager({str(tmp_path / "steps")!r}).save(rank, 7, durable=False)
        if rank == 0:
            try:
                runtime.barrier("rank 1 never comes")
            except runtime.BarrierBroken:
                pass

    sys.exit(main())
    """
    outside.env |= {"RUNTIME_DRAIN_TIMEOUT": "0.5"}
    ranks = outside.start_ranks(2, write("train.py", program))
    assert [rank.wait(120) for rank in ranks] == [exit_code, 0], outside.output()
    assert (tmp_path / "steps" / "checkpoint-7.manifest.json").exists() == (exit_code == 0)


def test_the_next_attempt_waits_for_a_late_agent_and_its_ranks_wait_for_their_own_last_write(
    outside: Outside, write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    # With this limit, a failing rank that waited for the other would outlast the test.
    outside.env |= {"RUNTIME_DRAIN_TIMEOUT": "600"}
    script = write("train.py", HOLDING)
    survivor, failing = outside.start_ranks(2, script)
    assert failing.wait(120) == 3, outside.output()
    late_agent = int((tmp_path / "agent").read_text())
    os.kill(late_agent, signal.SIGSTOP)
    survivor.kill()
    survivor.wait()

    ranks = outside.start_ranks(2, script)
    wait_for(lambda: len(list(tmp_path.glob("restoring?"))) == 2, "the next attempt", 120)
    os.kill(late_agent, signal.SIGCONT)
    assert [rank.wait(120) for rank in ranks] == [0, 0], outside.output()
    assert 9 in manifests.list_steps(FolderStore(str(tmp_path / "steps")))
    outside.assert_nothing_left(within=30)
    assert "default wrote step 7 from memory" in outside.output()
