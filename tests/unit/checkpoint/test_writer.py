"""States through snapshot, writer, machine and store, and back. Ranks are threads here."""

import errno
import itertools
import json
import random
from collections import Counter, OrderedDict, deque
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime import CheckpointCorrupt, CheckpointError, CheckpointManager, MisuseError
from runtime.checkpoint.format import blobs, manifests
from runtime.checkpoint.format.index import open_node
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.checkpoint.snapshot import Snapshot
from runtime.cli import main
from runtime.control.commits import state_machine
from runtime.storage import locks
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.faults import Died, DyingFiles, FailingFiles, RecordingFiles
from tests.unit.checkpoint.saves import bits, plain, save, shard


@pytest.fixture
def tiny(monkeypatch):
    """Blocks, spans and extents end in the midst of small tensors; and there are no locks."""
    for module, name, value in [
        (blobs, "BLOCK_BYTES", 64),
        (blobs, "SPAN_BYTES", 128),
        (state_machine, "_MIN_EXTENT_BYTES", 50),
    ]:
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(locks, "try_lock", lambda fd: None)


SPECIAL = [
    *(
        torch.arange(6.0).to(kind)
        for kind in (torch.bfloat16, torch.float8_e4m3fn, torch.bool, torch.int64)
    ),
    torch.tensor(3.5),
    torch.zeros(0, 3),
    torch.rand(4, 5).T[1::2],
    torch.ones(1).expand(3),
    torch.tensor([1j]).conj(),
    torch.rand(2, requires_grad=True),
    np.arange(6, dtype=">i2").reshape(2, 3).T,
    np.array(2.0),
    np.array(["ab", "ü"]),
    np.array(["2026-01-02"], "M8[D]"),
    np.zeros((0, 2)),
    np.float64(1.5),
    np.bool_(True),
    torch.float16,
    torch.device("cpu"),
    Path("a/b"),
    deque([1], 2),
    Counter({30: 2}),
    OrderedDict(b=1, a=2),
    {1, "a", (2, 3)},
    {"dict": [1]},
    {(1, "a"): 2},
    2j,
    "\udcff",
    b"x" * 70_000,
]
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.binary()
    | st.integers(0, len(SPECIAL) - 1).map(SPECIAL.__getitem__),
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.dictionaries(st.text() | st.integers(), inner)
    ),
    max_leaves=12,
)


@settings(max_examples=30)
@given(st.builds(lambda: [*SPECIAL, np.random.get_state(), random.getstate()]) | VALUES)
def test_any_state_comes_back_as_it_was(tmp_path, state):
    assert not save(tmp_path, state)
    assert bits(CheckpointManager(tmp_path).restore()) == bits(state)


@pytest.mark.parametrize(
    "bad",
    [
        object(),
        np.array([{}]),
        torch.eye(2).to_sparse(),
        torch.ones(1, device="meta"),
        {torch.ones(1): 1},
    ],
)
def test_what_cannot_be_saved_is_named(bad):
    with pytest.raises(MisuseError, match=r"state\['a'\]\[1\]"):
        Snapshot({"a": [0, bad]})


@pytest.mark.parametrize("n", range(1, 9))
def test_n_ranks_save_and_m_restore(tmp_path, tiny, n):
    whole, folder = torch.rand(13, 7), FolderStore(tmp_path)
    assert not save(
        tmp_path,
        *(
            {"w": [shard(whole, dim, r, n) for dim in (0, 1)], "same": whole + 1, "rank": r}
            for r in range(n)
        ),
    )
    for m in range(1, 9):
        for rank in range(m):
            reader, pairs = StateRestorer(SavedStep(folder, manifests.read(folder, 1)), rank, m), []
            for saved, dim in itertools.product((0, 1), repeat=2):
                pairs.append((shard(torch.zeros(13, 7), dim, rank, m), shard(whole, dim, rank, m)))
                reader.fill(
                    pairs[-1][0],
                    open_node(reader.tree)[1]["w"][saved]["tensor"],
                    ("w", saved),
                )
            assert bits(reader.restore({"same": None, "rank": None})) == bits(
                {"same": whole + 1, "rank": rank * (rank < n)}
            )
            assert all(got.local.equal(wanted.local) for got, wanted in pairs)


def test_replicas_and_tied_weights_are_stored_once(tmp_path):
    weight = torch.rand(4 << 20)
    save(
        tmp_path,
        *(
            {"model": {"in": weight, "out": weight.detach(), "mean": torch.rand(9)}}
            for _ in range(4)
        ),
    )
    sizes = [round(part.stat().st_size / 2**20, 1) for part in sorted(tmp_path.glob("*/*"))]
    assert sizes == [4.0, 4.0, 4.0, 4.0, 0.0]  # The last part is the summary.


def test_every_flipped_byte_is_found(tmp_path, tiny):
    save(tmp_path, {"a": torch.rand(33), "b": 1})
    catalog = CheckpointManager(tmp_path)._catalog
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        good = file.read_bytes()
        for bad in [
            good[:-1],
            *(
                good[:at] + bytes([good[at] ^ 1 << at % 8]) + good[at + 1 :]
                for at in range(len(good))
            ),
        ]:
            file.write_bytes(bad)
            with pytest.raises(CheckpointCorrupt, match=file.name):
                catalog.restore(None, 1, 0, 1)
        file.write_bytes(good)
    assert catalog.verify(1)


def test_a_step_that_lacks_a_part_is_not_passed_over(tmp_path):
    for step in (1, 2):
        save(tmp_path, step, step=step)
    next(tmp_path.glob("checkpoint-2.*/*")).unlink()
    with pytest.raises(CheckpointCorrupt, match="ckpt rm"):
        CheckpointManager(tmp_path).restore()


@pytest.mark.parametrize("step", [1, 2])
def test_death_at_any_call_leaves_a_whole_step_and_the_next_save_no_leftover(tmp_path, step):
    for calls in itertools.count():
        save(path := tmp_path / str(calls), "old")
        try:
            save(path, "new", step=step, files=DyingFiles(calls), keep=1)
            break
        except Died:
            manager = CheckpointManager(path)
        assert manager.restore() in ("old", "new")
        assert all(map(manager.verify_sync, manager.list_checkpoints_sync()))
        save(path, "next", step=3, keep=1)
        assert len(list(path.rglob("*"))) == 3
    assert calls > 10


def test_the_order_of_syncs_survives_a_power_loss(tmp_path):
    save(tmp_path, "old")
    save(tmp_path, "new", step=2, files=(files := RecordingFiles()), keep=1)
    done = [
        op
        for op, name in files.done
        if "sync" in op or (op != "read" and not name.endswith(".tmp"))
    ]
    assert done == [
        "sync_directory",
        *["fsync", "rename", "sync_directory"] * 2,
        "unlink",
        "sync_directory",
        "unlink",
    ]


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        ("create", errno.EACCES),
        ("pwrite", errno.ENOSPC),
        ("fsync", errno.EIO),
        ("rename", errno.EROFS),
    ],
)
def test_one_rank_s_disk_fails_the_step_for_all(tmp_path, operation, error):
    save(tmp_path, "old")
    before = set(tmp_path.rglob("*"))
    assert "rank 1 on" in save(
        tmp_path, 0, 1, 2, step=2, files=[None, FailingFiles(operation, error), None], keep=1
    )
    assert set(tmp_path.rglob("*")) == before


def test_hosts_without_a_common_folder_are_told_so(tmp_path):
    assert "same file system" in save([tmp_path / "a", tmp_path / "b"], 0, 1)
    assert not list(tmp_path.glob("*/*"))


def test_retention_keeps_the_last_and_the_highest_and_what_is_not_ours(tmp_path):
    (tmp_path / "checkpoint-1").mkdir()
    for step in (9, 1, 2, 3):
        save(tmp_path, step, step=step, keep=2)
    assert manifests.list_steps(FolderStore(tmp_path)) == [2, 3, 9]
    assert len(list(tmp_path.iterdir())) == 7


def training(steps):
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 5])
    for _ in range(steps):
        model(torch.rand(5, 3)).square().sum().backward()
        optimizer.step()
        scheduler.step()
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def test_objects_and_their_state_dicts_are_filled(tmp_path):
    save(tmp_path, saved := training(2))
    assert bits(plain(CheckpointManager(tmp_path).restore(training(0)))) == bits(plain(saved))
    assert bits(CheckpointManager(tmp_path).restore(plain(training(0)))) == bits(plain(saved))


@pytest.mark.parametrize(
    "other",
    [
        {"c": 0},
        {"b": torch.zeros(2)},
        {"b": {"x": torch.zeros(3)}},
        {"b": {"y": torch.zeros(2)}},
        {"b": torch.nn.ReLU()},
    ],
)
def test_a_state_that_does_not_fit_stays_as_it_is(tmp_path, other):
    save(tmp_path, {"a": torch.ones(2), "b": {"x": torch.ones(2)}})
    with pytest.raises(CheckpointError, match="does not fit"):
        CheckpointManager(tmp_path).restore(state := {"a": torch.zeros(2), **other})
    assert not state["a"].any()


@pytest.mark.parametrize("sample", ["plain", "gzip", "ranks", "named/policy"])
def test_format_1_opens_and_states_are_saved_beside_it(tmp_path, sample):
    for file in (Path(__file__).parent / "released" / sample).iterdir():
        (tmp_path / file.name).write_bytes(file.read_bytes())
    manager = CheckpointManager(tmp_path)
    steps, data = manager.list_checkpoints_sync(), manager.load_sync()
    with pytest.raises(CheckpointError, match=r"load\(\)"):
        manager.restore()
    save(tmp_path, data, step=11, keep=1)
    with pytest.raises(CheckpointError, match=r"restore\(\)"):
        manager.load_sync(11)
    assert manager.restore() == manager.load_sync(steps[-1])
    assert [step for step in manager.list_checkpoints_sync() if manager.verify_sync(step)] == [
        *steps,
        11,
    ]


def test_the_command(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole = torch.rand(5, 3)
    save(
        tmp_path / "c",
        *({"model": {"w": shard(whole, 0, rank, 2)}, "step": 1} for rank in range(2)),
    )
    assert main(["ckpt", "ls", "c", "--json"]) == 0
    assert [(row["step"], row["ranks"]) for row in json.loads(capsys.readouterr().out)] == [(1, 2)]
    lines = [
        "verify c",
        "export c a.pt",
        "export c a.safetensors --key model",
        "export c b.pt --key no",
        "rm c 1 2",
    ]
    assert [main(["ckpt", *line.split()]) for line in lines] == [0, 0, 0, 1, 1]
    assert bits(torch.load("a.pt")) == bits({"model": {"w": whole}, "step": 1})
    assert Path("a.safetensors").read_bytes().endswith(whole.numpy().tobytes())
    next(tmp_path.glob("c/*/rank1.bin")).write_bytes(b"")
    assert [main(["ckpt", *line.split()]) for line in ("verify c", "rm c 1", "ls c")] == [1, 0, 1]
    assert not list(tmp_path.glob("c/*"))


def test_only_a_dict_is_exported_by_key(tmp_path, capsys):
    save(tmp_path, [1])
    assert main(["ckpt", "export", str(tmp_path), str(tmp_path / "a.pt"), "--key", "model"])
    assert "--key model matches nothing" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")  # torch 2.16
def test_fp32_moments_of_bf16_weights_reach_the_optimizer_s_hooks_unrounded(tmp_path):
    def make_optimizer():
        return torch.optim.AdamW([torch.zeros(1, dtype=torch.bfloat16, requires_grad=True)])

    saved = make_optimizer()
    moment = torch.tensor([1.2345678])
    (parameter,) = saved.param_groups[0]["params"]
    saved.state[parameter] = {"step": torch.tensor(1.0), "exp_avg": moment, "exp_avg_sq": moment}
    save(tmp_path, {"optimizer": saved})

    fresh = make_optimizer()
    seen = []
    fresh.register_load_state_dict_pre_hook(lambda _, state: seen.append(state["state"][0]))
    CheckpointManager(tmp_path).restore({"optimizer": fresh})
    assert seen[0]["exp_avg"].tolist() == moment.tolist()


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_torch_s_saves_may_overlap_and_keep_an_optimizer_s_moments(tmp_path):
    import torch.distributed.checkpoint as dcp

    manager, saved = CheckpointManager(tmp_path), training(2)
    finish = (first := manager.dcp_writer(1)).finish
    first.finish = lambda **given: (
        dcp.save({"a": 1}, storage_writer=manager.dcp_writer(0)),
        finish(**given),
    )
    dcp.save({"optimizer": saved["optimizer"]}, storage_writer=first)
    got = manager.restore({"optimizer": training(0)["optimizer"]})
    assert bits(plain(got)["optimizer"]) == bits(plain(saved)["optimizer"])


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_keys_that_torch_has_made_text_of_are_numbers_again(tmp_path):
    import torch.distributed.checkpoint as dcp

    def state(at):
        schedules, optimizer = torch.optim.lr_scheduler, torch.optim.SGD([torch.ones(1)])
        chained = schedules.ChainedScheduler([schedules.MultiStepLR(optimizer, [at])])
        return {"schedule": chained, "seen": {-1: at}, "names": {"1": at}}

    dcp.save(state(2), storage_writer=(manager := CheckpointManager(tmp_path)).dcp_writer(1))
    got = manager.restore(state(3))
    assert got.pop("schedule").state_dict()["_schedulers"][0]["milestones"] == {2: 1}
    assert got == {"seen": {-1: 2}, "names": {"1": 2}}


def test_a_tensor_that_was_made_in_inference_mode_is_filled(tmp_path):
    save(tmp_path, {"best": torch.ones(2), "last": torch.tensor(3.0)})
    with torch.inference_mode():
        state = {"best": torch.zeros(2), "last": torch.tensor(0.0)}
    CheckpointManager(tmp_path).restore(dict(state))
    assert [one.tolist() for one in state.values()] == [[1, 1], 3]


def test_an_optimizer_that_does_not_fit_and_shared_targets_are_refused(tmp_path):
    save(tmp_path, training(1) | {"best": training(1)["model"]})
    model = training(0)["model"]
    for state in [
        {"model": model, "best": model.state_dict()},
        *({"optimizer": torch.optim.AdamW([torch.ones(9) for _ in range(n)])} for n in (3, 4)),
    ]:
        with pytest.raises(CheckpointError, match="does not fit"):
            CheckpointManager(tmp_path).restore(state)


def test_a_module_that_does_not_fit_is_told_which_side_has_an_entry(tmp_path):
    save(tmp_path, torch.nn.ParameterDict({"old": torch.ones(1)}))
    with pytest.raises(
        CheckpointError, match="missing in the checkpoint: new; only in the checkpoint: old"
    ):
        CheckpointManager(tmp_path).restore(torch.nn.ParameterDict({"new": torch.ones(1)}))


def test_a_module_may_be_lazy_compiled_in_parts_or_of_a_newer_version(tmp_path):
    compiled, seen = torch.nn.ModuleDict({"_orig_mod": torch.nn.Linear(3, 2)}), []
    save(tmp_path, torch.nn.Sequential(compiled))
    (lazy := torch.nn.LazyLinear(2))._version = 2
    lazy.register_load_state_dict_pre_hook(lambda *given: seen.append(given[3]["version"]))
    CheckpointManager(tmp_path).restore(torch.nn.Sequential(lazy))
    assert (bits(lazy.weight), seen) == (bits(compiled._orig_mod.weight), [1])


class Count(int):
    pass


@pytest.mark.parametrize(
    "items",
    [
        [1, 2.5, True, -0.0, 1e22, 5e-324],
        [2**80, -(2**80), 10**400, 0.5],
        [1.0, float("inf"), float("-inf"), float("nan")],
        [1e308, 1e308],
        ["ä", None, "\udcff"],
        [1, Count(2), [3.5, (4,)]],
    ],
)
@pytest.mark.parametrize("container", [list, tuple, deque])
def test_flat_lists_come_back_as_they_were(tmp_path, items, container):
    assert not save(tmp_path, {"items": container(items)})
    assert repr(CheckpointManager(tmp_path).restore()["items"]) == repr(container(items))
