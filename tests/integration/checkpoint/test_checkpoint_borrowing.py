"""Restarted ranks go on from their host's memory, while the disk stands still."""

import os
from textwrap import dedent

import pytest

from runtime import CheckpointManager
from tests.support.programs import FORKING_TORCHRUN
from tests.support.slowness import SlowDisk
from tests.support.venvs import ROOT

HEAD = """
import glob, os, shutil, signal, time
from contextlib import suppress
import numpy, runtime

me = runtime.init().actor_info
life = me.restart_count
manager = runtime.CheckpointManager("c", keep_last_n=None)
state = {"step": 0, "values": numpy.full(1 << 19, me.rank)}

def resume(expected_step):
    with suppress(FileNotFoundError):
        manager.restore(state)
    assert state["step"] == expected_step, state["step"]
    assert (state["values"] == 10 * expected_step + me.rank).all()

def train(step_count, durable=False):
    for _ in range(step_count):
        state["step"] += 1
        state["values"] += 10
        saved = manager.save(state, state["step"], durable=durable)
        runtime.barrier("step")
    return saved

def count_copies():
    '''Count the copies for each rank, in all processes that run in this folder.'''
    runtime.barrier("count")
    inodes = set()
    for link in glob.glob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):
            is_copy = "memfd:checkpoint" in os.readlink(link)
            if is_copy and os.path.samefile(link.rpartition("/fd/")[0] + "/cwd", "."):
                inodes.add(os.stat(link).st_ino)
    return len(inodes) / 2

def stop_disk():
    with open(f"speed.{me.rank}", "w") as file:
        file.write("0")
    os.replace(file.name, "speed")

def start_disk():
    with suppress(FileNotFoundError):
        os.unlink("speed")

def crash():
    with suppress(runtime.BarrierBroken):
        runtime.barrier("crash")
    os.kill(os.getpid(), signal.SIGKILL)
"""

LAUNCH = "python -m runtime.launch"
TORCHRUN = f"{FORKING_TORCHRUN} --preload numpy --standalone --local-addr=127.0.0.1"


@pytest.fixture
def run(write, shell, tmp_path):
    """Provide a function that runs two ranks of a program, and returns their output."""

    def run(launcher, program, restart_count):
        write("t.py", HEAD + dedent(program))
        folders = os.pathsep.join([str(SlowDisk.SITE_FOLDER), str(ROOT)])
        variables = f"PYTHONPATH={folders} {SlowDisk.SPEED_FILE_VARIABLE}={tmp_path}/speed"
        return shell(
            f"{variables} {launcher} --nproc-per-node=2 --max-restarts={restart_count} t.py"
        )

    return run


@pytest.mark.parametrize("launcher", [LAUNCH, TORCHRUN], ids=["launch", "torchrun"])
def test_a_restored_step_outlives_further_failures_during_one_write(run, launcher, tmp_path):
    program = """
    import threading

    if life == 0:
        stop_disk()
        train(1, durable=True)
        raise RuntimeError("a failed rank does not wait for its write")
    if life == 1:
        resume(1)
        train(2)
        crash()
    resume(3)
    assert not glob.glob("c/*.manifest.json")
    runtime.barrier("resumed")
    if life == 2:
        threading.Timer(0.5, os.kill, [os.getpid(), signal.SIGKILL]).start()
        train(1)
    assert count_copies() == 2, "steps 1 and 3 are being written"
    runtime.barrier("counted")
    threading.Timer(0.3, start_disk).start()
    train(1)
    assert glob.glob("c/*.manifest.json"), "the first save waits for the write of step 1"
    train(1, durable=True)
    train(2)
    assert count_copies() == 2
    """
    output = run(launcher, program, restart_count=3)
    assert "loses" not in output
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == [1, 3, 5, 7]


def test_a_kept_step_is_restored_only_from_storage(run):
    program = """
    import threading

    if life == 0:
        stop_disk()
        manager.save(state, 0, keep=True)
        crash()
    threading.Timer(1, start_disk).start()
    manager.restore(state)
    assert glob.glob("c/*.manifest.json"), "the former best step may be deleted from now on"
    """
    run(LAUNCH, program, restart_count=1)


def test_no_rank_takes_an_older_step_when_the_write_fails_between_two_restores(run):
    program = """
    if life == 0:
        train(1, durable=True).committed.result()
        stop_disk()
        train(2)
        crash()
    if life == 1 and me.rank == 0:
        resume(3)
        while not (parts := glob.glob("c/checkpoint-3.*.parts/.*rank0*")):
            time.sleep(0.01)
        os.unlink(parts[0])
        start_disk()
        with suppress(runtime.CheckpointError):
            manager.wait_sync()
    runtime.barrier("failed")
    if life == 1:
        try:
            manager.restore(state)
        except runtime.CheckpointError as error:
            print(error, flush=True)
        crash()
    resume(1)
    train(3, durable=True)
    """
    output = run(LAUNCH, program, restart_count=2)
    assert output.count("the other ranks resume from step 3, but this rank cannot") == 2


def test_a_rank_that_needs_the_shard_of_another_waits_for_the_write(run):
    program = """
    import threading, torch

    class Counted:
        calls = 0

        def state_dict(self):
            self.calls += 1
            return {}

        def load_state_dict(self, state):
            pass

    def make_state(value, row):
        shard = runtime.TensorShard(torch.full((1, 8), value), (row, 0), (2, 8))
        return {"counted": Counted(), "weights": {"w": shard}}

    if life == 0:
        stop_disk()
        manager.save(make_state(me.rank, row=me.rank), 1, durable=False)
        crash()
    own = manager.restore(make_state(-1, row=me.rank))
    runtime.barrier("restored")
    threading.Timer(0.3, start_disk).start()
    swapped = manager.restore(make_state(-1, row=1 - me.rank))
    assert own["weights"]["w"].local.tolist() == [[me.rank] * 8]
    assert swapped["weights"]["w"].local.tolist() == [[1 - me.rank] * 8]
    assert swapped["counted"].calls == 1, "state_dict() may be a collective"
    """
    assert "wrote step 1 from memory" in run(LAUNCH, program, restart_count=1)
