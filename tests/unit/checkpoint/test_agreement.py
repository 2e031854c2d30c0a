"""Ranks on several hosts find the same newest step, or one of them raises."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from runtime import CheckpointError, CheckpointManager
from runtime.agent.checkpoints.saves import Saves
from runtime.calls import context
from runtime.checkpoint import agreement, claims
from runtime.checkpoint.identity import identify_saver
from runtime.checkpoint.job_store import JobStore
from runtime.checkpoint.save import staging
from runtime.control.kv import KvRequest, KvStore
from runtime.job import ActorInfo, Entry, JobSpec, RoleSpec


@pytest.fixture
def become(monkeypatch, tmp_path):
    """Give a function that makes this process a rank with a disk, and returns its manager."""
    store = dist.HashStore()
    memories = {}
    monkeypatch.setattr(agreement, "_PATIENCE_S", 0)
    monkeypatch.setattr(agreement, "_find_store", lambda: store)
    # All disks have the folder under one path.
    monkeypatch.setattr(agreement, "_make_key", lambda path, subject="note": subject)

    def become(rank, disk):
        distributed = SimpleNamespace(get_rank=lambda: rank)
        monkeypatch.setattr(agreement, "get_torch_distributed", lambda: distributed)
        fresh = {"_own_notes": {}, "_settled_paths": set()}
        for name, value in memories.setdefault(rank, fresh).items():
            monkeypatch.setattr(agreement, name, value)
        return CheckpointManager(tmp_path / disk)

    return become


def leave_step(folder, step):
    """Put a checkpoint there as an earlier job or a download would."""
    folder.mkdir(exist_ok=True)
    (folder / f"checkpoint-{step}.ckpt").write_bytes(b"weights")


@pytest.mark.parametrize("look", ["load_latest_sync", "restore", "list_checkpoints_sync"])
def test_a_rank_without_the_step_does_not_take_that_for_a_first_run(become, tmp_path, look):
    leave_step(tmp_path / "first", 10)
    become(0, "first").load_latest_sync()
    with pytest.raises(CheckpointError, match="rank 0 finds step 10, but rank 1 finds no step"):
        getattr(become(1, "second"), look)()


def test_the_rank_with_the_step_raises_if_it_comes_second(become, tmp_path):
    leave_step(tmp_path / "first", 10)
    with suppress(FileNotFoundError):
        become(1, "second").restore()
    with pytest.raises(CheckpointError, match="rank 1 finds no step, but rank 0 finds step 10"):
        become(0, "first").load_latest_sync()


def test_a_program_may_choose_its_step_unless_one_rank_has_none(become, tmp_path):
    for disk, step in (("first", 10), ("first", 20), ("second", 10)):
        leave_step(tmp_path / disk, step)
    assert become(0, "first").list_checkpoints_sync() == [10, 20]
    assert become(1, "second").load_sync(10) == b"weights"
    with pytest.raises(CheckpointError, match="rank 1 finds step 10"):
        become(1, "second").load_latest_sync()
    with pytest.raises(CheckpointError, match="rank 2 finds no step"):
        become(2, "third").list_checkpoints_sync()


def test_the_save_of_a_first_run_does_not_excuse_an_older_step(become, tmp_path):
    leave_step(tmp_path / "first", 10)
    assert become(1, "second").list_checkpoints_sync() == []
    become(1, "second").save_sync(b"weights", 0)
    with pytest.raises(CheckpointError, match="rank 0 finds step 10"):
        become(0, "first").load_latest_sync()


def test_ranks_of_one_host_take_one_step_beside_a_job_that_saves(become, monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(agreement, "_find_store", lambda: None)
    monkeypatch.setattr(agreement.group_store, "find_store", lambda _: store)
    monkeypatch.setattr(agreement, "identify_saver", lambda: SimpleNamespace(world=2))
    steps = [5]
    catalog = SimpleNamespace(
        path="shared", find_latest_step=lambda: steps[-1], list_state_steps=steps.copy
    )
    for rank in (0, 1):
        become(rank, "shared")
        assert agreement.agree_on_step(catalog, takes_newest=True, has_other_saver=True) == 5
        steps.append(6 + rank)
    assert agreement.agree_on_step(catalog, takes_newest=True, has_other_saver=True) is None


def test_a_step_may_be_saved_between_two_looks(become):
    assert become(0, "shared").list_checkpoints_sync() == []
    become(0, "shared").save_sync(b"weights", 0)
    assert become(1, "shared").load_latest_sync() == b"weights"


def test_a_step_may_be_downloaded_between_two_looks(become, tmp_path):
    assert become(0, "shared").list_checkpoints_sync() == []
    leave_step(tmp_path / "shared", 10)
    for rank in (0, 1):
        assert become(rank, "shared").load_latest_sync() == b"weights"


@pytest.fixture
async def join_gang(monkeypatch, tmp_path):
    """Give a function like `become`, for ranks of a role whose agent runs on the test's loop."""
    keys = KvStore()
    memories = {}

    async def ask(request, timeout=None):
        if isinstance(request, KvRequest):
            return keys.handle(request, None, now=0)[0].value

    def join_gang(rank, disk, attempt=0, kind="elastic", torchrun_job=""):
        spec = SimpleNamespace(
            job=JobSpec("job", {"train": RoleSpec("train", kind, Entry("script", "t.py"))}),
            info=ActorInfo(f"train-{rank}", "train", rank, world_size=2),
            peer=f"train-{rank}.{attempt:08x}",
            address=f"ipc://{tmp_path}/worker",
            is_adopted=bool(torchrun_job),
            job_id=torchrun_job,
            security=None,
        )
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(attempt))
        monkeypatch.setattr(context, "get_identity", lambda: spec)
        # These ranks claim no folder.
        monkeypatch.setattr(claims, "identify_job", lambda: "")
        monkeypatch.setattr(staging, "identify_job", lambda: "")
        fresh = {"_own_notes": {}, "_settled_paths": set()}
        for name, value in memories.setdefault((spec.peer, torchrun_job), fresh).items():
            monkeypatch.setattr(agreement, name, value)
        return CheckpointManager(tmp_path / disk)

    monkeypatch.setattr(agreement, "_PATIENCE_S", 0)
    make_key = agreement._make_key
    # All disks have the folder under one path.
    monkeypatch.setattr(agreement, "_make_key", lambda path, *subject: make_key("out", *subject))
    leave_step(tmp_path / "new", 20)
    leave_step(tmp_path / "old", 10)
    async with Saves(str(tmp_path), ask, print):
        yield join_gang


async def compare(checkpoints):
    """Do what `restore` does first."""
    await asyncio.to_thread(agreement.agree_on_step, checkpoints._catalog, takes_newest=True)


@pytest.mark.may_block
@pytest.mark.parametrize("has_group", [False, True])
async def test_a_gang_compares_before_it_has_a_process_group(join_gang, monkeypatch, has_group):
    await compare(join_gang(0, "new"))
    if has_group:
        distributed = SimpleNamespace(get_rank=lambda: 1)
        monkeypatch.setattr(agreement, "get_torch_distributed", lambda: distributed)
        monkeypatch.setattr(agreement, "is_process_group_as_launched", lambda: True)
    with pytest.raises(CheckpointError, match="rank 0 finds step 20, but rank 1 finds step 10"):
        await compare(join_gang(1, "old"))


@pytest.mark.may_block
async def test_only_the_notes_and_saves_of_this_attempt_count(join_gang):
    first = join_gang(0, "new")
    await compare(first)
    await first.save_async(b"later", 30)
    await first.wait()
    await compare(join_gang(1, "new"))

    await compare(join_gang(0, "old", attempt=1))
    with pytest.raises(CheckpointError, match="rank 0 finds step 10, but rank 1 finds step 30"):
        await compare(join_gang(1, "new", attempt=1))


@pytest.mark.may_block
async def test_ranks_compare_although_torchrun_has_counted_a_restart_on_one_host_only(join_gang):
    await compare(join_gang(0, "new", attempt=1, torchrun_job="first"))
    with pytest.raises(CheckpointError, match="rank 0 finds step 20, but rank 1 finds step 10"):
        await compare(join_gang(1, "old", attempt=0, torchrun_job="first"))

    # A new job ignores the note of the last, although this host's count has stayed the same.
    await compare(join_gang(1, "old", attempt=0, torchrun_job="second"))


@pytest.mark.may_block
async def test_workers_that_do_not_train_together_may_differ(join_gang):
    for rank, disk in enumerate(["new", "old"]):
        await compare(join_gang(rank, disk, kind="simple"))
        assert await join_gang(rank, disk).load_latest() == b"weights"


@pytest.mark.may_block
async def test_of_ranks_that_look_at_once_one_leaves_its_note(join_gang):
    join_gang(0, "new")
    store = JobStore(identify_saver())
    looks = [asyncio.to_thread(store.compare_set, "note", "", note) for note in "abcdef"]
    assert len(set(await asyncio.gather(*looks))) == 1


@pytest.mark.may_block
async def test_a_role_that_is_added_again_ignores_the_old_note(join_gang, monkeypatch):
    await compare(join_gang(0, "old"))
    added_again = join_gang(0, "new", attempt=1)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
    await compare(added_again)

    other_rank = join_gang(1, "old", attempt=1)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
    with pytest.raises(CheckpointError, match="rank 0 finds step 20, but rank 1 finds step 10"):
        await compare(other_rank)
