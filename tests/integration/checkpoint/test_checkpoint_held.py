"""Held steps in real jobs, however their ranks end. `tests/held` kills them at random."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from textwrap import dedent

from runtime import CheckpointManager
from runtime.processes.ports import PortChooser
from tests.support.programs import FORKING_TORCHRUN
from tests.support.terminal import Terminal

HEAD = """
import os, signal, time, pytest, runtime
from contextlib import suppress
me = runtime.current_worker().actor_info
manager = runtime.CheckpointManager("c", keep_last_n=1)
state = {"step": 0}

def train(steps, **options):
    with suppress(FileNotFoundError):
        manager.restore(state)
    print("goes on from", state["step"], flush=True)
    for _ in range(steps):
        runtime.barrier("step")
        state["step"] += 1
        manager.save(state, state["step"], **options)
    runtime.barrier("step")
"""


def test_no_step_is_redone_after_a_kill_a_stuck_rank_an_error_and_a_return(write, launch, tmp_path):
    program = """
    train(3, durable=False)
    runtime.current_worker().report(step=state["step"])
    if me.rank == 1 and state["step"] == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    if me.rank == 1 and state["step"] == 6:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        time.sleep(600)
    if me.rank == 0 and state["step"] in (6, 9):
        raise ValueError("a bug")
    runtime.barrier("end")
    """
    write("t.py", HEAD + dedent(program))
    options = ["-n", "2", "--max-restarts=2", "t.py"]
    env = {"RUNTIME_CHECKPOINT_INTERVAL_STEPS": "7"}
    manager = CheckpointManager(tmp_path / "c")

    failed = launch(*options, env=env)
    assert failed.wait(120) == 1, failed.describe()
    assert [failed.out.count(f"from {step}\n") for step in (0, 3, 6)] == [2, 2, 2]
    assert "checkpoint default wrote step 9 from memory" in failed.err
    assert manager.list_checkpoints_sync() == [7, 9]
    failed.assert_nothing_left()

    finished = launch(*options, env=env)
    assert finished.wait(120) == 0, finished.describe()
    assert "default wrote step 12 from memory" in finished.err
    assert manager.list_checkpoints_sync() == [7, 12]


def test_a_step_that_one_rank_keeps_is_written_by_all_and_stays(write, launch, tmp_path):
    program = """
    class Collective:
        def state_dict(self):
            runtime.barrier("state_dict", timeout=60)
            return {}

        def load_state_dict(self, state):
            pass

    state = {"rank": me.rank, "collective": Collective()}
    for step, keeping_rank in enumerate([None, 0, None, 1, 1, None, None]):
        manager.save(state, step, durable=step == 5, keep=me.rank == keeping_rank)
    """
    write("t.py", HEAD + dedent(program))
    job = launch("-n", "2", "t.py")
    assert job.wait(120) == 0, job.describe()
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == [1, 3, 4, 5, 6]
    assert CheckpointManager(tmp_path / "c", rank=1).restore(step=1)["rank"] == 1


def test_disagreement_is_an_error_and_a_write_that_fails_fails_the_job(write, launch):
    program = """
    disputed = manager.save(state, 0, durable=me.rank == 0)
    manager.save(state, 1).committed.result()
    if me.rank == 0:
        with pytest.raises(runtime.CheckpointError, match="the same `durable`"):
            disputed.committed.result()
    runtime.barrier("refused")
    if me.rank == 0:
        os.rename("c", "moved")
        open("c", "w").close()
    manager.save(state, 2, durable=False)
    """
    write("t.py", HEAD + dedent(program))
    job = launch("-n", "2", "t.py")
    assert job.wait(120) == 1, job.describe()
    assert "could not write its last step" in job.err, job.describe()
    assert "checkpoint default loses its in-memory checkpoint" in job.err
    assert "step 2 could not be written" in job.err


def test_a_rank_that_restarts_by_itself_gets_only_what_it_has_held_alone(write, launch, tmp_path):
    program = """
    own = runtime.CheckpointManager(f"own{me.rank}")
    if me.restart_count:
        assert own.restore() == "alone"
        assert manager.list_checkpoints_sync() == []
    else:
        own.save("alone", 5, alone=True, durable=False)
        manager.save("first life", 5, durable=False)
    if me.rank == 1 and not me.restart_count:
        os.kill(os.getpid(), signal.SIGKILL)
    runtime.barrier("restarted")
    manager.save(me.restart_count, 6, durable=False)
    """
    write("t.py", HEAD + dedent(program))
    write("job.toml", '[roles.t]\nentry = "t.py"\ntotal = 2\nrestart = { policy = "one", max = 1 }')
    job = launch("--job", "job.toml")
    assert job.wait(120) == 0, job.describe()
    assert "rank 0 has not ended" in job.err
    assert [CheckpointManager(tmp_path / "c", rank=rank).restore() for rank in (0, 1)] == [0, 1]


def test_the_write_outlasts_the_drain_timeout_at_a_schedulers_stop(write, launch):
    program = """
    train(2, durable=False)
    print("held", flush=True)
    time.sleep(600)
    """
    script = write("t.py", HEAD + dedent(program))
    # The writer waits for this lock.
    folder = script.with_name("c")
    folder.mkdir()
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        job = launch("--drain-timeout=0.1", "t.py")
        job.wait_for_text("held")
        job.signal(signal.SIGTERM)
        job.wait_for_text("waiting while it progresses")
    finally:
        os.close(lock)
    assert job.wait(120) == 143, job.describe()
    assert "wrote step 2 from memory" in job.err, job.describe()


def test_an_evicted_node_writes_its_part_and_no_node_joins_the_stopping_job(write, launch):
    program = """
    train(2, durable=False)
    print("held", flush=True)
    # The first rank does not end by itself, as when it waits in a collective.
    runtime.current_worker().should_stop
    while not (me.rank and runtime.current_worker().should_stop) and not os.path.exists("end"):
        time.sleep(0.05)
    """
    script = write("t.py", HEAD + dedent(program))
    port = PortChooser(None).choose()
    options = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--drain-timeout=100"]
    options.append("--join-timeout=600")
    key = {"RUNTIME_JOB_KEY": "k"}  # Each launch has a home of its own.
    first, second = (launch(*options, f"--node-rank={rank}", "t.py", env=key) for rank in (0, 1))
    first.wait_for_text("held")
    second.wait_for_text("held")

    second.signal(signal.SIGTERM)
    second.wait_for_text("still being written")
    first.signal(signal.SIGTERM)
    while read_job_offer(port):
        time.sleep(0.05)
    script.with_name("end").touch()
    assert (first.wait(90), second.wait(90)) == (143, 143), first.describe()
    assert "wrote step 2 from memory" in first.err, first.describe()


def read_job_offer(port):
    """Return the line with which the rendezvous greets a node. It is empty if that hangs up."""
    with socket.create_connection(("127.0.0.1", port)) as connection:
        return connection.recv(4096)


def test_the_command_stop_waits_for_the_write_beyond_its_time_limit(write, launch):
    script = write("t.py", HEAD + "train(2, durable=False)")
    folder = script.with_name("c")
    folder.mkdir()
    lock = os.open(folder, os.O_RDONLY)
    stop = """
    from runtime import cli
    from runtime.launcher.admin import job_client
    job_client.compute_stop_timeout = lambda job, force: 0
    raise SystemExit(cli.main(["stop", "writing"]))
    """
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        job = launch("--name=writing", "t.py")
        job.wait_for_text("still being written")
        # It would not wait for the lock for long.
        (writer,) = [each for each in job.processes() if "writer" in each.command]
        os.kill(writer.pid, signal.SIGSTOP)
    finally:
        os.close(lock)

    command = [sys.executable, "-c", dedent(stop)]
    stopping = subprocess.Popen(command, env=Terminal(job).env, stderr=subprocess.PIPE, text=True)
    has_waited = any("while it progresses" in line for line in stopping.stderr)
    os.kill(writer.pid, signal.SIGCONT)
    _, errors = stopping.communicate(timeout=120)
    assert (has_waited, stopping.returncode) == (True, 0), errors
    assert job.wait(120) == 0, job.describe()


def test_a_rank_of_another_launcher_exits_with_1_if_it_has_not_seen_a_failed_save(write, shell):
    program = """
    import runtime
    runtime.init()
    manager = runtime.CheckpointManager("c")
    manager.save({"step": 1}, 1).committed.result()
    os.rename("c", "moved")
    open("c", "w").close()
    manager.save({"step": 2}, 2)
    """
    write("t.py", "import os" + dedent(program))
    # A forked rank skips the exit handlers of the C library, one of which sets the exit code.
    torchrun = "torchrun --standalone --local-addr=127.0.0.1 --nproc-per-node=1 t.py"
    output = shell(f"{torchrun} 2>&1 || echo torchrun has failed")
    assert "this program exits with 1: cannot save step 2" in output
    assert "torchrun has failed" in output


def test_under_torchrun_the_steps_at_the_interval_and_the_last_are_written(write, shell, tmp_path):
    write("t.py", "import runtime\nruntime.init()\n" + HEAD + "train(3, durable=False)")
    torchrun = f"{FORKING_TORCHRUN} --standalone --local-addr=127.0.0.1 --nproc-per-node=1 t.py"
    output = shell(f"RUNTIME_CHECKPOINT_INTERVAL_STEPS=2 {torchrun}")
    assert "wrote step 3 from memory" in output
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == [2, 3]
