"""`ckpt export` in its three forms. The safetensors library reads what it writes."""

import errno
import itertools
import json
import os
import weakref
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from runtime import CheckpointManager, MisuseError
from runtime.checkpoint import export as module
from runtime.checkpoint.output import begin_export, lock_for_renaming, replace_atomically
from runtime.checkpoint.safetensors_files import write_folder
from runtime.cli import main
from runtime.storage import locks
from runtime.storage.folder import compute_host_mark
from runtime.storage.store import ABANDONED_S
from tests.unit.checkpoint.saves import bits, save, shard


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_ranks(*states):
    assert not save(Path("saved").absolute(), *states)


def run_export(out, *options):
    return main(["ckpt", "export", "saved", out, *options])


def export(out, *options):
    """Export, and return what the usual reader of that form finds."""
    assert run_export(out, *options) == 0
    if out.endswith(".pt"):
        return torch.load(out, weights_only=True)
    files = Path(out).glob("*.safetensors") if out.endswith("/") else [out]
    return {name: tensor for file in files for name, tensor in load_file(file).items()}


def assert_same(found, expected):
    assert bits(sorted(found.items())) == bits(sorted(expected.items()))


def test_a_name_without_a_suffix_is_told_how_to_become_a_folder(capsys):
    save_ranks({"weight": torch.ones(2)})
    assert run_export("model", "--key", "missing")
    assert "end the name with a slash" in capsys.readouterr().out, "the hint comes after the work"
    assert run_export("model") == 0
    assert_same(torch.load("model", weights_only=True), {"weight": torch.ones(2)})


FORMS = pytest.mark.parametrize("out", ["model/", "model.safetensors", "model.pt"])


@FORMS
def test_all_stages_are_exported_under_a_nested_key(out):
    weights = {f"layers.{stage}.weight": torch.rand(5, 3) for stage in range(2)}
    states = [
        {"app": {"model": {name: shard(whole, 0, rank, 2)}, "optimizer": {0: torch.rand(2, 2)}}}
        for name, whole in weights.items()
        for rank in range(2)
    ]
    save_ranks(*states)
    assert_same(export(out, "--key", "app.model"), weights)


@FORMS
def test_wrappers_leave_the_names_and_a_submodule_can_be_chosen(out):
    weight = torch.rand(2, 2)
    policy = "_orig_mod.policy.layers.0._checkpoint_wrapped_module.weight"
    save_ranks({"model": {policy: weight, "_orig_mod.value_head.weight": torch.rand(2)}})
    assert_same(export(out, "--key", "model.policy"), {"layers.0.weight": weight})


def test_a_peft_model_is_refused_for_a_folder_and_written_to_a_file(capsys):
    adapter = {"base_model.model.model.layers.0.q_proj.lora_A.weight": torch.rand(1, 4)}
    save_ranks(adapter)
    assert run_export("model/")
    assert "adapter_model.safetensors" in capsys.readouterr().err
    assert_same(export("adapter_model.safetensors"), adapter)


@FORMS
def test_dtype_converts_floats_only_and_refuses_an_overflow(out, capsys):
    state = {"weight": torch.tensor([0.1, 1e6, torch.inf]), "count": torch.tensor(3)}
    save_ranks(state)
    expected = state | {"weight": state["weight"].bfloat16()}
    assert_same(export(out, "--dtype", "bfloat16"), expected)

    before = {file: file.read_bytes() for file in Path().rglob("model*") if file.is_file()}
    assert run_export(out, "--dtype", "float16")
    assert "too large for torch.float16" in capsys.readouterr().err
    assert {file: file.read_bytes() for file in Path().rglob("model*") if file.is_file()} == before


@FORMS
def test_stages_with_equal_names_are_refused(out, capsys):
    stages = [torch.rand(4, 3), torch.rand(4, 3)]
    save_ranks(*({"weight": shard(whole, 0, rank, 2)} for whole in stages for rank in range(2)))
    assert run_export(out)
    assert "different tensors at state['weight']" in capsys.readouterr().err


def test_buffers_that_differ_are_rank_0_s_and_matrices_are_refused_for_a_folder():
    states = [{"a": {"mean": torch.rand(3)}, "b": {"weight": torch.rand(3, 3)}} for _ in range(2)]
    save_ranks(*states)
    assert_same(export("a/", "--key", "a"), states[0]["a"])
    assert_same(export("b.safetensors", "--key", "b"), states[0]["b"])
    assert run_export("b/", "--key", "b")


def test_a_folder_has_tied_weights_once_and_a_single_file_under_each_name():
    tied = torch.rand(4, 2)
    save_ranks({"module.embed": tied, "module.equal": tied.clone(), "module.head": tied})
    assert sorted(export("model/")) == ["embed", "equal"]
    assert sorted(export("model.safetensors")) == ["module.embed", "module.equal", "module.head"]


def test_equal_weights_in_lists_of_stages_are_not_taken_for_tied():
    save_ranks(*([{f"norm{rank}": torch.ones(3)}] for rank in range(2)))
    assert sorted(export("model/")) == ["norm0", "norm1"]


def test_shards_have_an_index_and_replace_the_weights_before():
    weights = {f"w{number}": torch.rand(size) for number, size in enumerate([100, 100, 400, 0, 1])}
    save_ranks(weights)
    export("model/")
    Path("model/config.json").touch()

    assert_same(export("model/", "--max-shard-size", "1KB"), weights)
    index = json.loads(Path("model/model.safetensors.index.json").read_text())
    files = [f"model-0000{number}-of-00003.safetensors" for number in (1, 1, 2, 3, 3)]
    assert index["weight_map"] == dict(zip(weights, files, strict=True))
    assert index["metadata"] == {"total_size": 2404}
    assert not Path("model/model.safetensors").exists()

    export("model/")
    assert {file.name for file in Path("model").iterdir()} == {"config.json", "model.safetensors"}


@pytest.mark.parametrize("out", ["model/", "model.safetensors"])
def test_one_batch_of_tensors_is_in_memory_at_a_time(out, monkeypatch):
    save_ranks({f"w{number}": torch.rand(size) for number, size in enumerate([9, 9, 9, 30, 9, 9])})
    storages = []
    batch_sizes = []
    read_whole = module.read_whole

    def read_and_watch(*arguments):
        assert all(storage() is None for storage in storages)
        tensors = read_whole(*arguments)
        storages.extend(weakref.ref(tensor.untyped_storage()) for tensor in tensors)
        batch_sizes.append(len(tensors))
        return tensors

    monkeypatch.setattr(module, "read_whole", read_and_watch)
    monkeypatch.setattr(module, "read_memory_limit", lambda: 32 * 80)
    export(out)
    assert batch_sizes == [2, 1, 1, 2]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("model/", "as in --key app.model"),
        ("model/ --key app.modle", "state['app'] was saved without 'modle'; it has 'model'"),
        ("model/ --key step", "has no tensors"),
        ("model.pt --max-shard-size 1GB", "end its name with a slash"),
        ("model.safetensors --key twice", "would both be named w"),
        ("missing/model.pt --key step", "cannot write missing/model.pt"),
    ],
)
def test_a_refusal_says_what_to_write(arguments, words, capsys):
    twice = {"w": torch.ones(1), "_orig_mod.w": torch.zeros(1)}
    save_ranks({"app": {"model": {"w": torch.ones(2)}}, "step": 1, "twice": twice})
    assert run_export(*arguments.split())
    assert words in capsys.readouterr().err


@pytest.mark.parametrize("out", ["out.pt", "out.safetensors", "out/"])
def test_an_export_is_on_the_disk_before_the_old_one_goes(out, monkeypatch):
    save_ranks({"w": torch.ones(2)})
    export(out)
    calls = []

    def record(name):
        original = getattr(os, name)

        def call(*args):
            original(*args)
            calls.append(name)

        monkeypatch.setattr(os, name, call)

    for name in ("fsync", "unlink", "replace"):
        record(name)
    export(out)
    assert calls[0] == "fsync"
    assert calls.pop() == "unlink"  # This removes the export's lock.
    if out == "out/":
        assert calls.pop() == "unlink"
    assert calls[-2:] == ["replace", "fsync"]
    assert "unlink" not in calls


@pytest.mark.parametrize("failing_rename", range(8))
def test_an_export_whose_rename_fails_leaves_the_old_model(failing_rename, monkeypatch):
    save_ranks({f"w{number}": torch.rand(200) for number in range(3)})
    export("model/", "--max-shard-size", "1KB")
    before = {file: file.read_bytes() for file in Path("model").iterdir()}
    renames = itertools.count()
    replace = os.replace

    def replace_or_fail(source, target):
        if next(renames) == failing_rename:
            raise OSError(errno.EIO, "the disk has failed")
        replace(source, target)

    save_ranks({f"w{number}": torch.rand(200) for number in range(3)})
    monkeypatch.setattr(os, "replace", replace_or_fail)
    assert run_export("model/", "--max-shard-size", "1KB")
    assert {file: file.read_bytes() for file in Path("model").iterdir()} == before


def test_later_exports_keep_the_copy_of_an_edited_config(caplog):
    config = Path("config.json")
    config.write_bytes(b"edited")
    for content in (b"float32", b"bfloat16", b"float32", b"bfloat16", b"bfloat16"):
        write_folder({}, lambda _: iter(()), ".", 1000, {config.name: content})
    assert {file.name: file.read_bytes() for file in Path().glob("config*")} == {
        "config.json": b"bfloat16",
        "config.json.old": b"edited",
        "config.json.old.2": b"float32",
        "config.json.old.3": b"bfloat16",
    }
    assert len(caplog.messages) == 4


def test_bytes_are_exported_as_they_are(caplog):
    manager = CheckpointManager("saved")
    manager.save_sync(b"first", 0)
    manager.save_sync(b"second", 1)
    assert run_export("out.bin") == 0
    assert Path("out.bin").read_bytes() == b"second"
    assert run_export("out.bin", "--step", "0") == 0
    assert Path("out.bin").read_bytes() == b"first"
    assert "load_latest()" not in caplog.text

    assert run_export("out.bin", "--step", "2")
    assert Path("out.bin").read_bytes() == b"first"


@pytest.mark.parametrize(
    "arguments", ["out/", "out.safetensors", "out.pt --key model", "out.pt --dtype bfloat16"]
)
def test_the_options_for_tensors_are_refused_for_bytes(arguments, capsys):
    CheckpointManager("saved").save_sync(b"data", 1)
    assert run_export(*arguments.split())
    assert "step 1 was saved as bytes" in capsys.readouterr().err
    assert not list(Path().glob("out*"))


def test_two_exports_to_one_path_do_not_mix():
    with replace_atomically("model.pt") as last, replace_atomically("model.pt") as first:
        last.write(b"last")
        first.write(b"the first")
    assert Path("model.pt").read_bytes() == b"last"


def leave_export(token, *names, age_s=0):
    """Make the files that an export leaves when it is killed, and return their names."""
    left = [f"{name}.peer-runtime-export.{token}.part" for name in names]
    left.append(f".peer-runtime-export.{token}.tmp")
    for name in left:
        Path(name).touch()
        os.utime(name, (0, os.path.getmtime(name) - age_s))
    return left


def test_an_export_removes_the_files_of_killed_exports_and_no_others():
    leave_export(compute_host_mark() + "000000", "model-00001-of-00002.safetensors", "other.pt")
    leave_export("aaaaaa000000", "model.pt", age_s=2 * ABANDONED_S)
    # This export of another host has written its first shard long ago, and is still writing.
    kept = leave_export("bbbbbb000000", "first.safetensors", age_s=2 * ABANDONED_S)
    kept += [name for name in leave_export("bbbbbb000000", "second.safetensors") if "part" in name]
    for name in ("model.pt.0123abcd.part", ".notes.0123456789ab.tmp"):
        Path(name).touch()
        os.utime(name, (0, 0))
        kept.append(name)

    with begin_export(".") as replace_file, replace_file("running.pt") as running:
        os.utime(running.name, (0, 0))
        with replace_atomically("model.pt"):
            pass
    assert sorted(os.listdir()) == sorted([*kept, "model.pt", "running.pt"])


def test_old_leftovers_are_removed_where_a_folders_time_never_changes(monkeypatch):
    leave_export("aaaaaa000000", "model.pt", age_s=2 * ABANDONED_S)
    getmtime = os.path.getmtime
    monkeypatch.setattr(
        os.path, "getmtime", lambda path: 0 if os.path.isdir(path) else getmtime(path)
    )
    with begin_export("."):
        pass
    assert not os.listdir()


def test_an_export_outwaits_the_slow_renames_of_another_but_no_other_holder(monkeypatch, caplog):
    monkeypatch.setattr(locks, "LOCK_TIMEOUT_S", 0.0)
    folder = os.getcwd()
    with ThreadPoolExecutor() as pool:
        with begin_export(folder), lock_for_renaming(folder):
            second = pool.submit(write_folder, {}, lambda sources: iter(()), folder, 1000, {})
            wait([second], timeout=0.1)
            assert not second.done()
        second.result()
    assert not caplog.text

    with locks.lock_folder(folder):
        write_folder({}, lambda sources: iter(()), folder, 1000, {})
    assert "going on without the folder's lock" in caplog.text


@pytest.mark.parametrize("values", [[torch.nan, -1e6], [-torch.inf, 1e6], [0.0, -1e6]])
def test_an_overflow_is_found_beside_values_that_are_not_finite(values):
    save_ranks({"w": torch.tensor(values), "empty": torch.ones(0)})
    with pytest.raises(MisuseError, match="too large"):
        CheckpointManager("saved").export("model", dtype=torch.float16)


def test_a_dtype_that_cannot_show_an_overflow_is_refused():
    save_ranks({"w": torch.tensor([1e6])})
    with pytest.raises(MisuseError, match="has no infinity"):
        CheckpointManager("saved").export("model", dtype=torch.float8_e4m3fn)


def test_a_full_disk_is_named_for_a_file_of_torch(monkeypatch, capsys):
    save_ranks({"weight": torch.ones(1 << 16)})
    monkeypatch.setattr(module, "replace_atomically", lambda _: open("/dev/full", "wb", 0))  # noqa: SIM115
    assert run_export("model.pt") != 0
    assert "cannot write model.pt: No space left on device" in capsys.readouterr().err


def test_a_name_that_is_not_utf8_is_printed_with_escapes(capsys):
    save_ranks({"weight": torch.ones(2)})
    assert run_export(os.fsdecode(b"caf\xe9.pt")) == 0
    assert r"caf\udce9.pt" in capsys.readouterr().out
