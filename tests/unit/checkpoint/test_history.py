"""A folder holds one history: through runs, restores, rollbacks, limits and kills."""

import errno
import json
import os
import random
from contextlib import suppress

import pytest

from runtime import CheckpointCorrupt, CheckpointError, CheckpointManager, MisuseError
from runtime.base.user_program import background_saves, ending
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.layout import name_manifest
from runtime.checkpoint.managing import runs
from runtime.checkpoint.save import staging
from runtime.checkpoint.series import Series
from runtime.cli import main
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.faults import Died, DyingFiles
from tests.unit.checkpoint.saves import save as write

pytestmark = pytest.mark.usefixtures("writer_on_thread")

KINDS = pytest.mark.parametrize("kind", ["state", "bytes"])


class Run:
    """A new program on a folder, which saves texts as states or as bytes."""

    def __init__(self, path, kind="state", **options):
        runs._uses.clear()
        staging._stagers.clear()
        self.manager = CheckpointManager(path, **options)
        self.kind = kind

    def save(self, step, text="", **options):
        if self.kind == "bytes":
            self.manager.save_sync(text.encode(), step)
        else:
            self.manager.save(text, step, **options)
            self.manager.wait_sync()

    def restore(self, step=None):
        if self.kind == "bytes":
            return self.manager.load_sync(step).decode()
        return self.manager.restore(step=step)

    def list_stored(self):
        return self.manager._catalog.list_steps()


def fill(path, kind, steps, **options):
    run = Run(path, kind, **options)
    for step in steps:
        run.save(step, f"first {step}")
    return run


def end_program():
    """Take the steps of a program's end, and return its failure."""
    ending.run()
    return ending.get_failure()


def kill_during_save(path, kind, step, text, limit, call_count):
    files = DyingFiles(call_count)
    with suppress(Died):
        if kind == "bytes":
            series = Series(FolderStore(path, files), keep_last_n=limit)
            series.commit(step, memoryview(text.encode()))
        else:
            write(path, text, step=step, keep=limit, files=files)


@KINDS
@pytest.mark.parametrize("seed", range(int(os.environ.get("HISTORY_SEEDS", "5"))))
def test_no_promised_step_is_deleted_and_each_resume_continues_the_last_run(tmp_path, kind, seed):
    draw = random.Random(seed)
    texts = {}
    """What each promised step holds, in the order of the saves."""
    kept = set()
    folder_limit = 5

    def note_save(step, text, limit):
        texts.pop(step, None)
        texts[step] = text
        for old in [] if limit is None else list(texts)[:-limit]:
            if old not in kept:
                del texts[old]

    for number in range(10):
        named_limit = draw.choice(["folder", "folder", None, 1, 3, 7])
        options = {} if named_limit == "folder" else {"keep_last_n": named_limit}
        run = Run(tmp_path, kind, **options)
        limit = folder_limit and max(folder_limit, 5) if named_limit == "folder" else named_limit
        step = 0
        if texts:
            stored = run.list_stored()
            with pytest.raises(MisuseError, match="of an earlier run"):
                run.save(draw.randrange(max(stored) + (1 if set(stored) <= kept else 9)))
            assert run.list_stored() == stored
            assert {step: run.restore(step) for step in texts} == texts
            step = list(texts)[-1]
            assert run.restore() == texts[step]
            assert max(run.manager.list_checkpoints_sync()) == step

        for _ in range(draw.randrange(1, 6)):
            if texts and draw.random() < 0.25:
                step = draw.choice(list(texts))
                assert run.restore(step) == texts[step]
            step += draw.randrange(1, 4)
            text = f"step {step} of run {number}, {draw.random()}"
            if draw.random() < 0.2:
                kill_during_save(tmp_path, kind, step, text, named_limit, draw.randrange(25))
                if run.list_stored() and run.restore() == text:
                    note_save(step, text, limit)
                    folder_limit = limit
                elif step in texts:
                    assert run.restore(step) in (text, texts[step])
                    texts[step] = run.restore(step)
                break
            is_kept = kind == "state" and draw.random() < 0.15
            run.save(step, text, keep=is_kept)
            kept |= {step} if is_kept else set()
            note_save(step, text, limit)
            folder_limit = limit
            if limit is not None:
                assert len(set(run.list_stored()) - kept) <= limit + 1


@KINDS
def test_a_run_that_has_resumed_elsewhere_writes_its_snapshots_again(tmp_path, kind):
    fill(tmp_path / "full", kind, [50])
    fill(tmp_path / "snapshots", kind, [50, 60, 70])
    for step, is_allowed in ((40, False), (50, True), (60, True)):
        snapshots = Run(tmp_path / "snapshots", kind)
        full = CheckpointManager(tmp_path / "full")
        full.restore() if kind == "state" else full.load_latest_sync()
        if is_allowed:
            snapshots.save(step, "second")
            assert snapshots.restore() == "second"
        else:
            with pytest.raises(MisuseError, match="of an earlier run"):
                snapshots.save(step)


def test_only_a_resumed_run_goes_on_saving_its_best_model_by_epoch(tmp_path):
    fill(tmp_path / "latest", "state", [20])
    fill(tmp_path / "best", "state", [2])
    best = Run(tmp_path / "best")
    with pytest.raises(FileNotFoundError):
        CheckpointManager(tmp_path / "new").restore()
    with pytest.raises(MisuseError, match="of an earlier run"):
        best.save(2, "of a new run")

    CheckpointManager(tmp_path / "latest").restore()
    best.save(2, "second")
    assert best.restore() == "second"


@KINDS
def test_a_run_resumes_although_its_best_model_is_several_saves_ahead(tmp_path, kind):
    def open_folders(resume_folder):
        latest = Run(tmp_path / resume_folder, kind)
        best = Run(tmp_path / "best", kind, keep_last_n=1)
        with suppress(FileNotFoundError):
            latest.restore()
        return latest, best

    latest, best = open_folders("latest")
    best.save(2)
    latest.save(20)
    for life in ("second", "third"):
        latest, best = open_folders("latest")
        for epoch in (3, 4, 5):
            best.save(epoch, life)
    assert best.restore() == "third"

    fill(tmp_path / "base", kind, [1000])
    _, best = open_folders("base")
    with pytest.raises(MisuseError, match="of an earlier run"):
        best.save(3)

    for unreadable in ("7", '{"format": 2, "resume_folders": ["../latest"]}'):
        (tmp_path / "best/.run").write_text(unreadable)
        _, best = open_folders("latest")
        with pytest.raises(MisuseError, match="of an earlier run"):
            best.save(3)


def test_saving_the_restored_step_again_goes_back_unless_it_is_only_kept(tmp_path):
    run = fill(tmp_path, "state", [10, 20, 30])
    run.save(10, run.restore(step=10), keep=True)
    assert Run(tmp_path).restore() == "first 30"
    run = Run(tmp_path)
    run.restore(step=10)
    run.save(10, "second")
    assert Run(tmp_path).restore() == "second"


def test_a_folder_that_cannot_be_listed_at_the_first_save_stays_protected(tmp_path, monkeypatch):
    def fail(_catalog):
        raise CheckpointError("the store does not answer")

    fill(tmp_path, "state", [10])
    run = Run(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Catalog, "list_state_steps", fail)
        for step in (5, 10):
            with pytest.raises(CheckpointError, match="of an earlier run"):
                run.save(step)
    assert run.restore() == "first 10"


def test_a_new_run_may_go_on_above_steps_that_are_kept_for_good(tmp_path):
    Run(tmp_path).save(1, "base", keep=True)
    run = fill(tmp_path, "state", [2, 3], keep_last_n=1)
    assert run.list_stored() == [1, 3]


def test_a_second_training_in_one_process_does_not_replace_the_first(tmp_path):
    fill(tmp_path, "state", [10, 20])
    with pytest.raises(MisuseError, match="of an earlier run"):
        CheckpointManager(tmp_path).save("second", 10)
    CheckpointManager(tmp_path).save("first 30", 30).committed.result()


@KINDS
def test_a_named_step_that_is_missing_is_no_first_run(tmp_path, kind):
    run = Run(tmp_path, kind)
    for step in (None, 0):
        with pytest.raises(FileNotFoundError):
            run.restore(step)
    with pytest.raises(CheckpointError, match="no checkpoint at all"):
        run.restore(20)
    run.save(500)
    with pytest.raises(CheckpointError, match="the newest is step 500"):
        run.restore(20)
    with pytest.raises(MisuseError, match=r"load_latest|without a step"):
        run.restore(0)


def test_the_commands_take_the_step_that_was_saved_last(tmp_path, capsys):
    run = fill(tmp_path, "bytes", [10, 20, 30])
    run.restore(10)
    run.save(15, "second")
    assert main(["ckpt", "export", str(tmp_path), str(tmp_path / "out.bin")]) == 0
    assert (tmp_path / "out.bin").read_text() == "second"
    capsys.readouterr()
    assert main(["ckpt", "ls", "--json", str(tmp_path)]) == 0
    rows = [(row["step"], row["abandoned"]) for row in json.loads(capsys.readouterr().out)]
    assert rows == [(20, True), (30, True), (10, False), (15, False)]


def rewrite_as_format_4(path):
    for step in manifests.list_steps(FolderStore(path)):
        manifest = manifests.read(FolderStore(path), step) | {"format": 4}
        del manifest["keep_last_n"], manifest["job"]
        text = manifests._wrap_with_checksum(json.dumps(manifest).encode())
        (path / name_manifest(step)).write_bytes(text)


def test_a_folder_of_format_4_resumes_from_its_highest_step(tmp_path):
    fill(tmp_path, "state", [10, 40, 25])
    rewrite_as_format_4(tmp_path)
    run = Run(tmp_path)
    assert run.manager.list_checkpoints_sync() == [10, 25, 40]
    assert run.restore() == "first 40"
    run.save(30, "second")
    assert run.restore() == "second"


@pytest.mark.parametrize(("count", "left_count"), [(5, 5), (6, 8), (12, 14)])
def test_a_folder_of_format_4_keeps_more_steps_than_the_default_if_it_has(
    tmp_path, count, left_count
):
    fill(tmp_path, "state", range(count), keep_last_n=None)
    rewrite_as_format_4(tmp_path)
    run = Run(tmp_path)
    run.restore()
    run.save(100)
    run.save(101)
    assert len(run.list_stored()) == left_count


def test_a_manifest_that_cannot_be_read_is_not_passed_over(tmp_path, monkeypatch):
    run = fill(tmp_path, "state", [10, 40, 25])
    read = FolderStore.read

    def fail_for_step_25(store, name, *arguments):
        if name == name_manifest(25):
            raise OSError(errno.EIO, "Input/output error")
        return read(store, name, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(FolderStore, "read", fail_for_step_25)
        with pytest.raises(CheckpointError, match="Input/output error"):
            run.restore()
        run.save(20, "second")
    assert run.restore() == "second"

    (tmp_path / name_manifest(50)).touch()
    with pytest.raises(CheckpointCorrupt, match="still being copied"):
        run.restore()


def test_a_missing_file_of_an_object_is_no_first_run(tmp_path):
    class Tokenizer:
        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            raise FileNotFoundError("no vocabulary")

    write(tmp_path, {"tokenizer": Tokenizer()})
    with pytest.raises(CheckpointError, match="no vocabulary"):
        CheckpointManager(tmp_path).restore({"tokenizer": Tokenizer()})


# The last step of a program without a job


def test_the_end_of_a_program_writes_its_step_from_memory(tmp_path):
    run = Run(tmp_path)
    for step in range(1, 8):
        run.save(step, f"step {step}", durable=step == 5)
    assert run.list_stored() == [5]
    assert end_program() is None
    assert run.restore() == "step 7"


@pytest.mark.parametrize("step", [25, 30, 40])
def test_a_step_from_memory_is_the_latest_after_a_rollback(tmp_path, step):
    fill(tmp_path, "state", [20, 30, 40])
    run = Run(tmp_path)
    run.restore(20)
    run.save(step, "second", durable=False)
    assert end_program() is None
    assert run.restore() == "second"


def test_a_last_save_that_fails_unseen_fails_the_program(tmp_path):
    (tmp_path / name_manifest(1) / "in the way").mkdir(parents=True)
    manager = CheckpointManager(tmp_path)
    manager.save({}, 1)
    manager._state_saver.stager.wait()
    assert "cannot save step 1" in str(end_program())
    with pytest.raises(CheckpointError):
        manager.wait_sync()


@pytest.mark.parametrize("ends_durably", [False, True])
def test_a_last_step_that_lacks_memory_fails_the_program(tmp_path, monkeypatch, ends_durably):
    def refuse(*_):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    run = Run(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(staging, "StagingMemory", refuse)
        run.save(2, durable=False)
    run.save(3, durable=ends_durably)
    failure = end_program()
    assert failure is None if ends_durably else "cannot save step 3" in str(failure)
    run.manager.drop_held_steps()
    assert background_saves.find_unseen_failure() is None
