"""`runtime.data.loader` on 2 ranks, by itself and under trainers of others."""

from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent / "loader_programs"
OURS = "peer-runtime launch -n 2"
LIBRARIES = (
    "tests.support.without_torchao,transformers.trainer,torchdata.stateful_dataloader,pytest"
)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("launcher", "program"),
    [
        (OURS, "with_ranks"),
        (f"{OURS} --preload {LIBRARIES}", "with_accelerate"),
        ("python", "with_lightning"),
    ],
    ids=["ranks", "accelerate", "lightning"],
)
def test_each_sample_comes_once(shell, launcher, program):
    settings = "OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1"
    output = shell(f"{settings} {launcher} {PROGRAMS / program}.py", timeout=280)
    assert "all checks have passed" in output


@pytest.mark.timeout(180)
def test_ranks_that_took_different_amounts_resume_only_on_as_many(write, shell):
    write(
        "pack.py",
        """
        import os
        from itertools import islice

        import pytest

        import runtime

        rank = int(os.environ["RANK"])
        even, packed = (runtime.ShardedDataset(range(40)) for _ in range(2))
        checkpoints = runtime.CheckpointManager("checkpoints")
        if os.environ["WORLD_SIZE"] == "2":
            list(islice(even, 5))
            list(islice(packed, 5 + rank))
            state = {"even": even, "packed": packed, "plain": packed.state_dict()}
            checkpoints.save(state, 1).committed.result()
            packed.reset()
            checkpoints.restore({"packed": packed})
            assert next(iter(packed)) == (10, 13)[rank]
        else:
            state = checkpoints.restore({"even": even, "plain": None})
            assert list(even) == list(range(10, 40))
            with pytest.raises(runtime.MisuseError, match="resume on 2 ranks"):
                checkpoints.restore({"packed": packed})
            with pytest.raises(runtime.MisuseError, match="sample 12 of epoch 0"):
                packed.load_state_dict(state["plain"])
        """,
    )
    shell("peer-runtime launch -n 2 --preload torch pack.py; peer-runtime launch -n 1 pack.py")
