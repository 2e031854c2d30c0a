"""The last step of a real program is stored and exported, and a save that cannot be is refused."""

import pytest

from runtime import CheckpointManager

EXPORTING = """
import runtime
from runtime.checkpoint import commands

rank = runtime.current_worker().actor_info.rank
checkpoints = runtime.CheckpointManager("c")
# Print the step in place of writing a file, which would import torch.
commands.export_step = lambda catalog, out, step, options: print("EXPORTED", step)
for step in range(1, 8):
    checkpoints.save({"step": step, "rank": rank}, step, durable=step == 2)
    if step == 4:
        checkpoints.export("early.pt")
        assert checkpoints.restore() == {"step": 4, "rank": rank}
if rank == 0:
    checkpoints.export("last.pt")
"""


def test_an_export_stores_a_step_from_memory_when_the_other_ranks_export_or_end(
    write, shell, tmp_path
):
    write("t.py", EXPORTING)
    output = shell("peer-runtime launch -n 2 t.py 2>&1")
    assert "EXPORTED 4" in output
    assert "EXPORTED 7" in output
    assert CheckpointManager(tmp_path / "c", rank=1).restore() == {"step": 7, "rank": 1}


def test_a_plain_script_stores_its_step_from_memory_also_if_it_raises(write, shell, tmp_path):
    program = """
    import multiprocessing, runtime

    def train(folder):
        for step in (1, 2):
            runtime.CheckpointManager(folder).save(step, step, durable=False)

    child = multiprocessing.get_context("fork").Process(target=train, args=["forked"])
    child.start()
    child.join()
    train("c")
    raise RuntimeError("a crash")
    """
    write("t.py", program)
    assert "has failed" in shell("python t.py 2>&1 || echo has failed")
    assert [CheckpointManager(tmp_path / name).restore() for name in ("forked", "c")] == [2, 2]


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_child_of_multiprocessing_fails_for_a_lost_last_save(write, shell, method):
    program = f"""
    import multiprocessing, runtime, sys

    def train(folder, exit_code):
        checkpoints = runtime.CheckpointManager(folder)
        if folder.startswith("blocked"):
            open(folder, "w").close()
        checkpoints.save(1, 1)
        print("saved", flush=True)
        sys.exit(exit_code)

    if __name__ == "__main__":
        for arguments in [("c", 0), ("blocked0", 0), ("blocked3", 3)]:
            child = multiprocessing.get_context({method!r}).Process(target=train, args=arguments)
            child.start()
            child.join()
            print(child.exitcode, flush=True)
    """
    write("t.py", program)
    assert shell("python t.py 2> /dev/null").split() == ["saved", "0", "saved", "1", "saved", "3"]


def test_a_job_of_one_worker_stores_its_step_before_it_exits(write, shell):
    program = """
    import runtime, sys

    def main():
        runtime.init()
        runtime.CheckpointManager("c").save({}, 7, durable=False)

    sys.exit(main())
    """
    write("t.py", program)
    assert "checkpoint-7.manifest.json" in shell("python t.py > /dev/null 2>&1 && ls c")


def test_a_pool_saves_together_but_a_trial_of_call_any_only_alone(write, shell):
    program = """
    import runtime

    class Pool:
        @runtime.rpc
        def save(self, folder, alone=False):
            checkpoints = runtime.CheckpointManager(folder)
            checkpoints.save({}, 1, alone=alone).committed.result()
            return checkpoints.list_checkpoints_sync()

    with runtime.start(runtime.JobBuilder().role("pool").run(Pool).total(2).build()) as run:
        pool = run.group("pool")
        assert pool.call("save", "together").result() == [[1], [1]]
        assert pool.call_any("save", "alone", alone=True).result() == [1]
        try:
            pool.call_any("save", "trial").result()
        except runtime.MisuseError as error:
            print(error)
    """
    write("t.py", program)
    assert "write save(..., alone=True)" in shell("python t.py 2>&1")


def test_a_second_worker_group_cannot_save_on_the_path_of_the_first(write, shell):
    program = """
    import pytest, runtime

    class Trainer:
        def save(self, step):
            runtime.CheckpointManager("c").save({}, step).committed.result()

    cluster = runtime.VirtualCluster(
        [1], max_colocated_worker_groups=2, launch_options={"preload": "none"}
    )
    actor, critic = (
        runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Trainer), name_prefix=name)
        for name in ("actor", "critic")
    )
    critic.run_all_workers_single_data("save", step=1)
    with pytest.raises(runtime.WorkerFailureError, match="'critic' saves in"):
        actor.run_all_workers_single_data("save", step=2)
    print("refused")
    """
    write("t.py", program)
    assert "refused" in shell("python t.py 2>&1")
