"""Commits and restores go by a step's summary: their results, and how their work grows."""

import json
import math
import random
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch

from runtime import CheckpointCorrupt, CheckpointManager
from runtime.base.position_keys import RANKS_DIFFERED
from runtime.base.tensors.geometry import Split, locate_shard
from runtime.base.tensors.local_shards import LocalShard, label_ranks
from runtime.checkpoint.format import coverage, manifests, summaries
from runtime.checkpoint.format.blobs import BlobReader
from runtime.checkpoint.format.index import INDEX, walk
from runtime.checkpoint.format.layout import name_manifest
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.reading import read_whole
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.checkpoint.snapshot import Snapshot
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.saves import save


class Cut(NamedTuple):
    """A mesh, and for each of its dimensions the tensor's dimension that it shards, or None."""

    mesh_shape: tuple[int, ...]
    split: tuple[int | None, ...]
    sections: int = 1

    def make_shard(self, whole, rank):
        """Return a rank's shard. Each run of as many ranks as the mesh has is a mesh of its own."""
        size = math.prod(self.mesh_shape)
        first = rank - rank % size
        coordinate = np.unravel_index(rank - first, self.mesh_shape)
        splits = [
            Split(dim, parts, int(part), self.sections)
            for dim, parts, part in zip(self.split, self.mesh_shape, coordinate, strict=True)
            if dim is not None
        ]
        tiles = locate_shard(whole.shape, splits)
        local_shape = [
            max((tile.local.offset[dim] + tile.local.shape[dim] for tile in tiles), default=0)
            for dim in range(whole.ndim)
        ]
        local = whole.new_empty(local_shape)
        for tile in tiles:
            local[tile.local.slices()] = whole[tile.box.slices()]
        return LocalShard(
            local,
            offset=list(tiles[0].box.offset) if tiles else [0] * whole.ndim,
            shape=list(whole.shape),
            interleaved=tiles if len(tiles) > 1 else (),
            mesh=label_ranks(range(first, first + size)),
            split=self.split,
        )


def restore(folder, rank, world, shards):
    """Fill `shards`, which are given by their paths, and return the restorer."""
    store = FolderStore(folder)
    restorer = StateRestorer(SavedStep(store, manifests.read(store, 1)), rank, world)
    nodes = dict(walk(restorer.tree))
    for path, shard in shards.items():
        restorer.fill(shard, nodes[path]["tensor"], path)
    restorer.fetch()
    return restorer


def nest(by_path):
    state = {}
    for (key, name), value in by_path.items():
        state.setdefault(key, {})[name] = value
    return state


def rewrite_manifest(folder, manifest):
    text = manifests._wrap_with_checksum(json.dumps(manifest).encode())
    (folder / name_manifest(1)).write_bytes(text)


def turn_into_format_3(folder):
    """Take from a step all that format 4 has added."""
    manifest = manifests.read(FolderStore(folder), 1)
    manifest.pop("summary", None)
    for ids in manifest["ranks"]:
        ids.pop(summaries.GEOMETRIES, None)
        ids.pop(summaries.NAMES, None)
    rewrite_manifest(folder, manifest | {"format": 3})


# Random layouts

SHAPES = [(1, 3), (7, 5), (7, 5), (12, 4)]
NAMES = ["a", "b", "c", 0, 1, (2, "x"), "ü\n"]


def choose_cut(chance, ranks):
    """Choose a mesh of one or two dimensions, of which `ranks` make one or several."""
    size = chance.choice([size for size in range(1, ranks + 1) if ranks % size == 0] + [ranks])
    rows = chance.choice([rows for rows in range(1, size + 1) if size % rows == 0])
    mesh_shape = chance.choice([(size,), (rows, size // rows)])
    split = tuple(chance.choice([0, 0, 1, None]) for _ in mesh_shape)
    return Cut(mesh_shape, split, sections=chance.choice([1, 1, 2]))


class RandomJob:
    """Stages that have some tensors in common, and some of their own. Few cuts serve them all."""

    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        self.stage_size = chance.choice([2, 3, 4, 6])
        self.world = self.stage_size * chance.choice([1, 1, 2])
        cuts = [choose_cut(chance, self.stage_size) for _ in range(2)]
        self.wholes = {}
        self.shards = [{} for _ in range(self.world)]
        for key in ("model", "moments"):
            for name in NAMES:
                stage = chance.randrange(self.world // self.stage_size)
                own_ranks = range(stage * self.stage_size, (stage + 1) * self.stage_size)
                ranks = chance.choice([own_ranks, range(self.world)])
                self.add_tensor((key, name), chance.choice(cuts), ranks)

    def add_tensor(self, path, cut, ranks):
        shape = self.chance.choice(SHAPES)
        values = torch.arange(math.prod(shape)) + 100.0 * len(self.wholes)
        self.wholes[path] = whole = values.reshape(shape)
        is_plain = self.chance.random() < 0.15
        for rank in ranks:
            shard = LocalShard.whole(whole) if is_plain else cut.make_shard(whole, rank)
            self.shards[rank][path] = shard

    def make_states(self):
        """Return each rank's state. Some ranks have their entries in another order."""
        states = []
        for rank, shards in enumerate(self.shards):
            items = list(shards.items())
            if self.chance.random() < 0.2:
                self.chance.shuffle(items)
            states.append(nest(dict(items)) | {"rank": rank})
        return states

    def is_covered_once(self, path):
        """Count for each element how many different shards of each mesh hold it."""
        shards_by_mesh = {}
        for shard in (shards[path] for shards in self.shards if path in shards):
            boxes = tuple(box for box, _ in shard.list_views())
            shards_by_mesh.setdefault(shard.mesh, set()).add(boxes)
        for shards in shards_by_mesh.values():
            counts = torch.zeros_like(self.wholes[path])
            for boxes in shards:
                for box in boxes:
                    counts[box.slices()] += 1
            if (counts != 1).any():
                return False
        return True


@pytest.mark.parametrize("seed", range(40))
def test_random_layouts_are_restored_exactly_in_other_ones(tmp_path, seed):
    job = RandomJob(seed)
    assert not save(tmp_path, *job.make_states())
    if seed % 4 == 0:
        turn_into_format_3(tmp_path)

    for world in (job.world, job.chance.randint(1, 9)):
        cuts = [choose_cut(job.chance, world) for _ in range(2)]
        for rank in job.chance.sample(range(world), min(world, 3)):
            paths = job.shards[rank if rank < job.world else 0]
            wanted = {
                path: job.chance.choice(cuts).make_shard(job.wholes[path], rank) for path in paths
            }
            shards = {
                path: shard._replace(local=torch.full_like(shard.local, -1))
                for path, shard in wanted.items()
            }
            restore(tmp_path, rank, world, shards)
            for path, shard in shards.items():
                assert shard.local.equal(wanted[path].local), (path, rank, world)

    store = FolderStore(tmp_path)
    step = SavedStep(store, manifests.read(store, 1))
    exported = step.list_tensors()
    assert exported.keys() == job.wholes.keys()
    for path, tensors in exported.items():
        assert all(whole.equal(job.wholes[path]) for whole in read_whole(step, tensors))


@pytest.mark.parametrize("seed", range(40))
def test_a_random_layout_with_one_wrong_shard_is_committed_only_if_it_is_whole(tmp_path, seed):
    job = RandomJob(seed)
    shards = job.chance.choice(job.shards)
    path = job.chance.choice(list(shards))
    shard = shards.pop(path)
    if shard.offset[0] > 0 and not shard.interleaved and seed % 2:
        shards[path] = shard._replace(offset=[shard.offset[0] - 1, shard.offset[1]])

    error = save(tmp_path, *job.make_states())
    assert (not error) == job.is_covered_once(path)
    assert not error or f"[{path[0]!r}][{path[1]!r}]" in error
    assert manifests.list_steps(FolderStore(tmp_path)) == ([] if error else [1])


# Single checks

WHOLE = torch.arange(64.0).reshape(32, 2)


def make_rows(rank, world, whole=WHOLE):
    return Cut((world,), (0,)).make_shard(whole, rank)


@pytest.mark.parametrize(
    "other",
    [make_rows(1, 2, WHOLE.double()), make_rows(1, 2)._replace(shape=[33, 2])],
    ids=["dtype", "shape"],
)
def test_shards_of_another_dtype_or_shape_fill_no_hole(tmp_path, other):
    first = {"v": make_rows(0, 2), "w": make_rows(0, 2)}
    assert "state['w']" in save(tmp_path, first, {"v": make_rows(1, 2), "w": other})


def test_equal_geometries_under_other_names_fill_no_hole(tmp_path):
    assert "no shard has element" in save(tmp_path, {"v": make_rows(0, 2)}, {"w": make_rows(1, 2)})


def test_replicas_with_equal_bytes_in_another_order_are_told_apart(tmp_path):
    states = []
    for rank in range(4):
        shards = [Cut((2, 2), (None, 0)).make_shard(WHOLE + shift, rank) for shift in (0, 100)]
        states.append(dict(zip("vw" if rank < 2 else "wv", shards, strict=True)))
    assert not save(tmp_path, *({"model": state} for state in states))
    store = FolderStore(tmp_path)
    restored = StateRestorer(SavedStep(store, manifests.read(store, 1)), 3, 5).restore(None)
    assert restored["model"]["w"].equal(WHOLE)


def test_a_damaged_summary_is_found_by_verify_and_by_a_restore_that_needs_it(tmp_path):
    assert not save(tmp_path, *({"w": make_rows(rank, 2)} for rank in range(2)))
    (summary,) = tmp_path.glob("*/rank2.bin")
    summary.write_bytes(summary.read_bytes().replace(b"16", b"15"))
    with pytest.raises(CheckpointCorrupt, match=r"rank2\.bin is damaged"):
        CheckpointManager(tmp_path).verify_sync(1)
    with pytest.raises(CheckpointCorrupt, match=r"rank2\.bin is damaged"):
        CheckpointManager(tmp_path).restore()
    shard = make_rows(1, 2, torch.zeros_like(WHOLE))
    restore(tmp_path, 1, 2, {("w",): shard})
    assert shard.local.equal(WHOLE[16:])


def test_an_index_that_contradicts_the_summary_is_refused(tmp_path):
    assert not save(tmp_path, *({"w": make_rows(rank, 2)} for rank in range(2)))
    manifest = manifests.read(FolderStore(tmp_path), 1)
    manifest["ranks"].reverse()
    rewrite_manifest(tmp_path, manifest)
    with pytest.raises(CheckpointCorrupt, match="disagree on state"):
        CheckpointManager(tmp_path).restore()


def make_position(position):
    return {"format": 1, "mode": "ordered", "epoch": 0, "position": position, "own": None}


@pytest.mark.parametrize("number", [3, 4])
def test_a_stored_step_of_replicas_and_experts_opens_on_other_ranks(number):
    """Four ranks saved it, in a mesh of two replicas. Never write the samples anew."""
    samples = Path(__file__).parents[1] / "released" / "states"
    store = FolderStore(samples / f"format{number}-replicas")
    manifest = manifests.read(store, 1)
    assert manifest["format"] == number
    assert SavedStep(store, manifest).find_fault() is None
    for rank in range(3):
        state = StateRestorer(SavedStep(store, manifest), rank, 3).restore(None)
        assert state["model"]["dense"].equal(WHOLE)
        assert state["model"][f"expert {rank // 2}"].equal(WHOLE + 1 + rank // 2)
        assert state["loader"][RANKS_DIFFERED] == [[0, 8], [0, 9], [0, 8], [0, 9]]


# Growth

CUTS = {
    "sharded": lambda world: Cut((world,), (0,)),
    "replicas": lambda world: Cut((world // 2, 2), (None, 0)),
    "two dimensions": lambda world: Cut((world // 2, 2), (0, 1)),
    "a mesh for each replica": lambda world: Cut((2,), (0,)),
    "empty shards": lambda world: Cut((world,), (1,)),
}


@pytest.fixture
def work(monkeypatch):
    """Count the blobs that are read whole, the names that are parsed, and the holdings used."""
    counts = Counter()
    read_whole = BlobReader.read_whole
    decode_path = summaries.decode_path
    assemble = coverage.assemble

    def count_read(reader, blob):
        counts[blob] += 1
        return read_whole(reader, blob)

    def count_name(keys):
        counts["names"] += 1
        return decode_path(keys)

    def count_holdings(holdings):
        counts["holdings"] += len(holdings)
        return assemble(holdings)

    monkeypatch.setattr(BlobReader, "read_whole", count_read)
    monkeypatch.setattr(summaries, "decode_path", count_name)
    monkeypatch.setattr(coverage, "assemble", count_holdings)
    return counts


def make_shards(cut, rank, tensors):
    """Return a rank's weights, their moments, and experts that only its pair of ranks has."""
    dense = cut.make_shard(WHOLE, rank)
    shards = {(key, number): dense for key in ("model", "moments") for number in range(tensors)}
    expert = make_rows(rank, 2, WHOLE[:4] + rank // 2)
    return shards | {("experts", f"{rank // 2}.{number}"): expert for number in range(2)}


@pytest.mark.parametrize("layout", CUTS)
def test_neither_commit_nor_restore_works_for_each_rank_and_tensor(tmp_path, work, layout):
    world = 16
    tensors = 40
    states = [
        nest(make_shards(CUTS[layout](world), rank, tensors)) | {"loader": make_position(rank)}
        for rank in range(world)
    ]
    assert not save(tmp_path, *states)
    manifest = manifests.read(FolderStore(tmp_path), 1)
    indexes = {ids[INDEX] for ids in manifest["ranks"]}
    assert len(indexes) == world
    assert not indexes & work.keys()
    assert work["names"] <= 4 * tensors
    assert work["holdings"] <= 4 * world
    # The ranks offer these blobs to the master, so their number must not follow the tensors.
    assert max(map(len, manifest["ranks"])) <= 6

    work.clear()
    shards = make_shards(CUTS[layout](world - 2), 1, tensors)
    shards = {path: shard._replace(local=shard.local.clone()) for path, shard in shards.items()}
    restorer = restore(tmp_path, 1, world - 2, shards)
    assert len(restorer.restore({"loader": None})["loader"][RANKS_DIFFERED]) == world
    # It may read its own index, the last rank's, and those of two ranks that overlap it.
    assert len(indexes & work.keys()) <= 4
    assert work["names"] <= 4 * tensors + 2 * world
    assert work["holdings"] <= 4 * world


def test_a_restore_in_the_same_layout_reads_one_index_and_no_summary(tmp_path, work):
    assert not save(tmp_path, *({"w": make_rows(rank, 8)} for rank in range(8)))
    work.clear()
    restore(tmp_path, 3, 8, {("w",): make_rows(3, 8)})
    assert list(work) == [manifests.read(FolderStore(tmp_path), 1)["ranks"][3][INDEX]]


def test_the_trainer_leaves_the_summary_to_the_writer():
    assert Snapshot({"w": make_rows(0, 2)}).blobs.keys() == {"'w' shards 0", INDEX}
