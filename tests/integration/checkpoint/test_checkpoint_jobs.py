"""`save` and `restore` in real jobs, whose workers, writers, agents and hosts die."""

import os
import re
import signal
from textwrap import dedent

import pytest

from runtime import CheckpointError, CheckpointManager
from tests.support.checkpoint_script import HEAD
from tests.support.job import ROOT
from tests.support.programs import FORKING_TORCHRUN, SHARE_TORCH


def continue_writer(job):
    job.wait_for_text("held")
    for pid in re.findall(r"held (\d+)", job.out):
        os.kill(int(pid), signal.SIGCONT)


@pytest.mark.parametrize("restarts", [0, 1])
def test_a_trainer_that_dies_right_after_save_loses_nothing(write, launch, tmp_path, restarts):
    write(
        "t.py",
        HEAD
        + dedent("""
    import asyncio
    if not runtime.current_worker().actor_info.restart_count:
        print("held", save_held(7).pid, flush=True)
        runtime.barrier("saved")
        os.kill(os.getpid(), 9)
    print("restoring", flush=True)
    assert manager.restore() == {"step": 7, "rank": rank}
    assert runtime.latest_checkpoint()[:2] == (7, path)
    runtime.barrier("asked")
    runtime.notify_checkpoint(8, "elsewhere", metadata={"a": 1})
    assert runtime.latest_checkpoint()[:4] == (8, "elsewhere", None, {"a": 1})
    runtime.barrier("asked again")
    asyncio.run(runtime.notify_checkpoint_async(9, "later", 5, {"b": 2}))
    assert asyncio.run(runtime.latest_checkpoint_async())[:4] == (9, "later", 5, {"b": 2})
    """),
    )
    job = launch("-n", "2", f"--max-restarts={restarts}", "--shutdown-timeout=1", "t.py")
    job.wait_for_text("restoring" if restarts else "still being written")
    continue_writer(job)
    assert job.wait() == (0 if restarts else 137), job.describe()
    assert CheckpointManager(tmp_path / "c", rank=1).restore() == {"step": 7, "rank": 1}
    job.assert_nothing_left()


def test_nor_does_one_outside_of_a_job(write, shell):
    write(
        "t.py",
        HEAD
        + 'subprocess.Popen(f"sleep 1; kill -CONT {save_held(7).pid}", shell=True)\nos._exit(0)',
    )
    write("r.py", HEAD + "print(manager.restore())")
    assert "'step': 7" in shell("python t.py; python r.py")


def test_training_goes_on_after_a_killed_writer_and_a_step_of_one_rank(write, shell, tmp_path):
    write(
        "t.py",
        HEAD
        + dedent("""
    import asyncio, pytest
    writer = save_held(1)
    writer.kill() if rank == 0 else writer.resume()
    with pytest.raises(runtime.CheckpointError, match="writer of default-0"):
        manager.wait_sync()
    async def main():
        if rank == 0:
            await manager.save(2, 2, alone=True).durable
            with pytest.raises(runtime.CheckpointError, match="same step"):
                await manager.save(3, 3).committed
        await manager.save(rank, 4).committed
    asyncio.run(main())
    """),
    )
    shell("peer-runtime launch -n 2 t.py")
    assert {path.name.partition(".")[0] for path in tmp_path.glob("c/*")} == {"", "checkpoint-4"}


def test_a_save_clears_away_after_the_one_that_it_had_to_wait_for(write, shell, tmp_path):
    write(
        "t.py",
        HEAD
        + dedent("""
    import threading
    writer = save_held(1)
    os.mkdir("c/checkpoint-1.0123456789ab.parts")
    threading.Timer(0.2, writer.kill).start()
    manager.save(2, 2).committed.result()
    """),
    )
    shell("python t.py")
    assert {path.name.partition(".")[0] for path in tmp_path.glob("c/*")} == {"checkpoint-2"}


def test_a_writer_stays_without_the_memory_is_replaced_and_ends_with_its_trainer(write, launch):
    script = """
    import numpy
    if runtime.current_worker().actor_info.restart_count:
        # This would wait for a writer of the dead trainer.
        assert manager.restore().sum() == 4 << 20
        raise SystemExit

    def save(step):
        manager.save(numpy.ones(step << 20), step).committed.result()
        ours = [path, str(os.getpid())]
        (writer,) = (
            p for p in psutil.process_iter(["cmdline"]) if (p.info["cmdline"] or [])[-2:] == ours
        )
        assert not [
            mapped for mapped in writer.memory_maps() if "checkpoint (deleted)" in mapped.path
        ]
        return writer

    first = save(1)
    assert save(2) == first
    assert manager.restore().sum() == 2 << 20
    first.kill()
    try:
        while first.status() != "zombie" or first.num_threads() > 1:
            time.sleep(0.01)
    except psutil.NoSuchProcess:
        pass  # The agent has reaped it already.
    assert save(3) != first
    save(4)
    os._exit(7)
    """
    job = launch("--max-restarts=1", write("t.py", HEAD + dedent(script)))
    assert job.wait() == 0, job.describe()
    job.assert_nothing_left()


def test_a_writer_that_hangs_is_given_up(write, launch):
    job = launch("--drain-timeout=1.1", write("t.py", HEAD + "save_held(1)\nos._exit(3)"))
    assert job.wait() == 3
    assert "is given up" in job.err
    assert "the job has ended before step 1 was written" in job.err
    job.assert_nothing_left()


def test_a_killed_master_leaves_the_step_before(write, launch, tmp_path):
    write(
        "t.py",
        HEAD
        + (
            "manager.save(rank, 1).committed.result()\nsave_held(2)\nprint('held', flush=True)\n"
            "signal.pause()"
        ),
    )
    job = launch("-n", "2", "t.py")
    job.wait_for_text("held", 2)
    os.kill(job.agent().pid, signal.SIGKILL)
    assert job.wait() == 69
    job.assert_nothing_left()
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == [1]


@pytest.mark.parametrize(
    ("number", "whom"),
    [(signal.SIGTERM, "launcher"), (signal.SIGUSR1, "launcher"), (signal.SIGUSR1, "worker")],
)
def test_a_signal_gives_the_shutdown_timeout_to_save(write, launch, tmp_path, number, whom):
    write(
        "t.py",
        HEAD
        + dedent("""
    me = runtime.current_worker()
    print("up", me.should_stop, os.getpid(), flush=True)
    me.stop_event.wait()
    time.sleep(0.3)
    manager.save(me.stop_deadline - time.monotonic(), 1).committed.result()
    """),
    )
    job = launch("--shutdown-timeout=100", "t.py")
    job.wait_for_text("up False")
    os.kill(job.pid if whom == "launcher" else int(job.out.split()[-1]), number)
    assert job.wait() == 128 + number, job.describe()
    assert CheckpointManager(tmp_path / "c").restore() > 60


def test_the_state_may_change_and_grow_at_once(tmp_path):
    manager, data = CheckpointManager(tmp_path), bytearray()
    for step in range(3):
        data[:] = bytes([step]) * (step << 21)
        manager.save(data, step)
    data[0] = 9
    assert all(manager.restore(step=step) == bytes([step]) * (step << 21) for step in range(3))
    assert manager.statistics().saves == 3
    with pytest.raises(CheckpointError, match="cannot save step 1"):
        CheckpointManager("/proc/no").save(1, 1).durable.result()


def test_fsdp_resumes_on_other_ranks_also_under_torchrun(shell):
    train = ROOT / "examples/fsdp/train.py"
    preload = " ".join(SHARE_TORCH)
    out = shell(
        f"{FORKING_TORCHRUN} {preload} --standalone --nproc-per-node 2 {train} --steps 2; "
        f"peer-runtime launch -n 3 {preload} {train} --steps 3"
    )
    assert re.search(
        r"(?s)saved step 2 on 2 ranks: (\w+)\n.*resumed step 2 on 3 ranks: \1\n.*saved step 3", out
    ), out


def test_dtensors_of_any_mesh_by_save_and_by_torch_s_own_calls(write, shell):
    write(
        "t.py",
        HEAD
        + dedent("""
    import itertools, torch, torch.distributed.checkpoint as dcp
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor, init_device_mesh
    torch.distributed.init_process_group("gloo")
    mesh, whole = init_device_mesh("cpu", (2, 2)), torch.arange(21.0).view(3, 7)
    ways = [(Shard(0), Shard(0)), (Replicate(), Shard(1)), (Shard(0), Shard(1))]
    def state(scale, way):
        return {
            "m": {"w": distribute_tensor(whole * scale, mesh, way)},
            "groups": [{"betas": (scale, 2)}],
            "n": torch.tensor(scale),
        }
    saves = [
        manager.save,
        lambda s, n: dcp.async_save(s, storage_writer=manager.dcp_writer(n)).result(),
    ]
    loads = [manager.restore, lambda s: dcp.load(s, storage_reader=manager.dcp_reader())]
    for step, (save, way) in enumerate(itertools.product(saves, ways), 1):
        save(state(step, way), step)
        for load, other in itertools.product(loads, ways):
            load(got := state(0, other))
            assert got["m"]["w"].full_tensor().equal(whole * step) and got["n"] == step
            assert got["groups"] == [{"betas": (step, 2)}]
    assert manager.list_checkpoints_sync() == [6]
    """),
    )
    shell("peer-runtime launch -n 4 --preload torch.distributed.checkpoint t.py")


@pytest.mark.parametrize("work", ["time.sleep(0.5)", "ctypes.CDLL(None).system(b'sleep 1')"])
def test_a_stop_waits_for_the_end_of_a_save(write, launch, tmp_path, work):
    write(
        "t.py",
        HEAD
        + dedent(f"""
    import ctypes, threading

    class Slow:
        def state_dict(self):
            threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGTERM]).start()
            {work}
            while runtime.current_worker().stop_deadline is None:
                time.sleep(0.01)
            return {{"value": 1}}

        def load_state_dict(self, saved):
            pass

    manager.save({{"part": Slow()}}, 7)
    print("went on")
    """),
    )
    job = launch("-n", "1", "t.py")
    assert job.wait() == 143, job.describe()
    assert "went on" not in job.out
    assert CheckpointManager(tmp_path / "c").restore() == {"part": {"value": 1}}


def test_ranks_that_no_launcher_has_started_get_back_their_own_states(write, shell):
    write(
        "t.py",
        """
    import os, shutil, pytest, runtime, torch.distributed as dist, torch.multiprocessing as mp
    from runtime.checkpoint import agreement

    def train(rank):
        each, first = runtime.CheckpointManager("each"), runtime.CheckpointManager("first")
        dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
        for turn in range(2):
            if turn == rank:
                each.save({"rank": rank}, 1).committed.result()
            dist.barrier()
        assert each.restore() == {"rank": rank}
        runtime.CheckpointManager("named", rank=rank).save_sync(bytes([rank]), 1)

        if rank == 0:
            first.save({"rank": rank}, 1).committed.result()
            each.save({"rank": rank}, 2).committed.result()
            shutil.copytree("each", "uneven")
            assert runtime.CheckpointManager("uneven").restore() == {"rank": 0}
        dist.barrier()
        assert first.restore() == {"rank": 0}
        if rank == 1:
            agreement._PATIENCE_S = 0
            with pytest.raises(runtime.CheckpointError, match="step 2, but rank 1 finds step 1"):
                runtime.CheckpointManager("uneven").restore()
        dist.barrier()

    mp.start_processes(train, nprocs=2, start_method="fork")
    assert runtime.CheckpointManager("named", rank=1).load_sync() == bytes([1])
    """,
    )
    assert shell("GLOO_SOCKET_IFNAME=lo python t.py") == ""
