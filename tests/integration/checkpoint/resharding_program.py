"""Save random layouts of DTensors and restore them in others. `test_resharding.py` runs this.

The ranks are threads with torch's threaded process group, so that one process can try many worlds.
A world of n ranks is the first n threads. The arguments are the first seed and the number of
random cases, which run after the `check_…` functions. It prints how often each outcome occurred.
"""

import itertools
import json
import logging
import math
import os
import random
import sys
import tempfile
import threading
import traceback
from collections import Counter, OrderedDict
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.placement_types import _StridedShard
from torch.testing._internal.distributed.multi_threaded_pg import _install_threaded_pg
from torch.utils._pytree import tree_map_only
from torchao.float8 import Float8LinearConfig, convert_to_float8_training
from torchao.optim import AdamW8bit

from runtime import CheckpointError, CheckpointManager, MisuseError
from runtime.base.tensors import local_shards
from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.checkpoint.snapshot import Snapshot
from runtime.storage.folder import FolderStore
from runtime.weights.shards import locate_tensors
from tests.unit.checkpoint.saves import bits, plain, save

THREADS = 6
MESH_SHAPES = [(1,), (2,), (3,), (4,), (5,), (6,), (2, 2), (2, 3), (3, 2), (1, 2), (2, 1, 2)]
DTYPES = [torch.float32, torch.bfloat16, torch.int64]
TENSORS = 6

barrier = threading.Barrier(THREADS)
states = [None] * THREADS
outcomes = [Counter() for _ in range(THREADS)]
gathered = {}
"""By stage, the bits of the trainer that was saved last."""
warned_threads = set()


class Layout(NamedTuple):
    """A world of `stages` meshes, whose ranks lie one after the other or take turns."""

    stages: int
    mesh_shape: tuple[int, ...]
    takes_turns: bool

    @property
    def world(self):
        return self.stages * math.prod(self.mesh_shape)


def draw_layout(rng, stages):
    shapes = [shape for shape in MESH_SHAPES if stages * math.prod(shape) <= THREADS]
    return Layout(stages, rng.choice(shapes), stages > 1 and rng.random() < 0.5)


@cache
def join_mesh(layout, rank):
    """Return this rank's stage and mesh, or None outside of the world. All threads must call it."""
    ranks = torch.arange(layout.world)
    if layout.takes_turns:
        ranks = ranks.view(-1, layout.stages).T
    joined = None
    for stage, of_stage in enumerate(ranks.reshape(layout.stages, *layout.mesh_shape)):
        mesh = DeviceMesh(
            "cpu", of_stage.contiguous(), mesh_dim_names=tuple("abc"[: of_stage.ndim])
        )
        if rank in of_stage:
            joined = stage, mesh
    return joined


def draw_placements(rng, shape, mesh_shape):
    placements = []
    for _ in mesh_shape:
        kind = rng.choice(["replica", "shard", "shard", "strided"]) if shape else "replica"
        if kind == "replica":
            placements.append(Replicate())
        elif kind == "shard":
            placements.append(Shard(rng.randrange(len(shape))))
        else:
            dim = rng.randrange(len(shape))
            placements.append(_StridedShard(dim, split_factor=rng.randint(2, 3)))
    if is_fsdp2_over_interleaved_shard(placements, mesh_shape):
        return draw_placements(rng, shape, mesh_shape)
    return placements


def is_fsdp2_over_interleaved_shard(placements, mesh_shape):
    """Tell whether FSDP2 has these placements, for other rows than `distribute_tensor` gives."""
    for mesh_dim, placement in enumerate(placements):
        if not isinstance(placement, _StridedShard):
            continue
        inner = [
            (other, size)
            for other, size in list(zip(placements, mesh_shape, strict=True))[mesh_dim + 1 :]
            if getattr(other, "dim", None) == placement.dim
        ]
        is_interleaved = any(isinstance(other, _StridedShard) for other, _ in inner)
        if is_interleaved and placement.split_factor == math.prod(size for _, size in inner):
            return True
    return False


def make_whole(number, shape, stage):
    """Return a tensor whose bits tell its number, its stage and the place of each element."""
    values = torch.arange(math.prod(shape)).view(shape) + 1000 * stage + 100 * number + 1
    dtype = DTYPES[number % len(DTYPES)]
    return values.to({2: torch.int16, 4: torch.int32, 8: torch.int64}[dtype.itemsize]).view(dtype)


def distribute(whole, mesh, placements):
    if placements is None:
        return whole
    return distribute_tensor(whole, mesh, placements, src_data_rank=None)


def can_torch_gather(placements, mesh):
    """Tell whether `full_tensor()` undoes `distribute_tensor`.

    It does not if an uneven strided shard is cut again, other than as FSDP2 does with it.
    """
    for mesh_dim, placement in enumerate(placements):
        if not isinstance(placement, _StridedShard):
            continue
        later = placements[mesh_dim + 1 :]
        is_cut_again = any(getattr(other, "dim", None) == placement.dim for other in later)
        is_fsdp2 = later == [Shard(placement.dim)] and placement.split_factor == mesh.size(-1)
        if is_cut_again and not (is_fsdp2 and mesh.ndim == 2):
            return False
    return True


class Case:
    """One save and one restore. All threads draw the same case from its seed."""

    def __init__(self, seed):
        rng = random.Random(seed)
        stages = rng.choice([1, 1, 2, 3])
        self.before = draw_layout(rng, stages)
        self.after = self.before if rng.random() < 0.25 else draw_layout(rng, stages)
        # Without that, the meshes are replicas that were made by hand.
        self.do_stages_differ = rng.random() < 0.7
        self.shapes = [
            [rng.randint(1, 13) for _ in range(rng.choice([0, 1, 2, 2, 3]))] for _ in range(TENSORS)
        ]
        self.saved = [draw_placements(rng, shape, self.before.mesh_shape) for shape in self.shapes]
        self.wanted = [draw_placements(rng, shape, self.after.mesh_shape) for shape in self.shapes]
        self.wanted[0] = None  # a plain tensor
        self.forgetful_rank = rng.randrange(self.before.world) if rng.random() < 0.2 else None

    def run(self, folder, rank):
        if joined := join_mesh(self.before, rank):
            states[rank] = self.make_state(*joined)
        barrier.wait()
        if rank == 0:
            self.save(folder)
        barrier.wait()
        if joined := join_mesh(self.after, rank):
            outcomes[rank].update(self.restore(folder, rank, *joined))

    def make_wholes(self, stage):
        stage *= self.do_stages_differ
        return [make_whole(number, shape, stage) for number, shape in enumerate(self.shapes)]

    def make_state(self, stage, mesh):
        state = {}
        for number, whole in enumerate(self.make_wholes(stage)):
            state[f"w{number}"] = distribute(whole, mesh, self.saved[number])
            if can_torch_gather(self.saved[number], mesh):
                assert bits(state[f"w{number}"].full_tensor()) == bits(whole)

        pending = DTensor.from_local(torch.ones(2), mesh, [Partial()] * mesh.ndim)
        with pytest.raises(MisuseError, match=r"state\['sum'\]"):
            Snapshot({"sum": pending})
        return state

    def save(self, folder):
        """Save the states of all ranks. One of them may have forgotten a tensor."""
        of_world = states[: self.before.world]
        if self.forgetful_rank is not None:
            self.try_forgetting(folder / "forgetful", of_world)
        assert not save(folder, *of_world)

    def try_forgetting(self, folder, of_world):
        """Check that the step is committed only if it can be read whole."""
        lacking = [dict(state) for state in of_world]
        del lacking[self.forgetful_rank]["w1"]
        if error := save(folder, *lacking):
            assert "state['w1']" in error
            assert not manifests.list_steps(FolderStore(folder))
            outcomes[0]["not committed"] += 1
        else:
            SavedStep(FolderStore(folder), manifests.read(FolderStore(folder), 1)).list_tensors()

    def restore(self, folder, rank, stage, mesh):
        """Restore each tensor by itself, and return for each what came of it."""
        results = []
        for number, whole in enumerate(self.make_wholes(stage)):
            target = distribute(torch.zeros_like(whole), mesh, self.wanted[number])
            untouched = bits(get_local(target))
            warned_threads.discard(threading.get_ident())
            refusal = None
            try:
                restore(folder, rank, self.after.world, {f"w{number}": target})
            except CheckpointError as error:
                refusal = str(error)
            if refusal is not None:
                assert f"state['w{number}']" in refusal
                assert bits(get_local(target)) == untouched
                results.append("refused")
                continue
            is_own_mesh = self.before.world == self.after.world and self.wanted[number] is not None
            is_warned = threading.get_ident() in warned_threads
            if is_warned and self.before != self.after and not is_own_mesh:
                # The rank has got the tensor that it helped to save, as it did not change its mesh
                # or has none now. Only the program knows whether it is of the same stage.
                assert (self.before.world == self.after.world) == (self.wanted[number] is None)
                results.append("warned")
                continue
            expected = distribute(whole, mesh, self.wanted[number])
            assert bits(get_local(target)) == bits(get_local(expected)), number
            results.append("equal")

        is_ambiguous = self.before.stages > 1 and self.do_stages_differ
        if not is_ambiguous or self.before == self.after:
            assert set(results) == {"equal"}, results
        return results


def get_local(tensor):
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def save_together(folder, rank, world, state):
    """Save the states of the first `world` threads."""
    states[rank] = state
    barrier.wait()
    if rank == 0:
        assert not save(folder, *states[:world])
    barrier.wait()


def restore(folder, rank, world, target):
    store = FolderStore(folder)
    return StateRestorer(SavedStep(store, manifests.read(store, 1)), rank, world).restore(target)


def gather(value):
    """Return the bits of a nested value, with its DTensors whole."""
    return bits(tree_map_only(DTensor, DTensor.full_tensor, value))


class ByRows(torch.optim.Optimizer):
    """Keeps a number for each row and for each column of a weight, as factored optimizers do."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            squares = weight.grad.square()
            columns = squares.sum(0).redistribute(
                placements=[Replicate()] * weight.device_mesh.ndim
            )
            new = {"rows": squares.sum(1, keepdim=True), "flat": squares.sum(1), "columns": columns}
            for name, value in new.items():
                self.state[weight].setdefault(name, torch.zeros_like(value)).add_(value)


def make_trainer(mesh, make_optimizer, name="layer", prepare=None):
    layer = torch.nn.Linear(16, 7 if prepare is None else 16, bias=False)
    model = torch.nn.Sequential(OrderedDict({name: layer}))
    if prepare is not None:
        prepare(model)
    fully_shard(model, mesh=mesh)
    return {"model": model, "optimizer": make_optimizer(model.parameters())}


def train(trainer, scale=1):
    for weight in trainer["model"].parameters():
        grad = scale * torch.arange(1.0, weight.numel() + 1).view(weight.shape)
        weight.grad = distribute(grad, weight.device_mesh, weight.placements)
    trainer["optimizer"].step()


def assert_resumes(folder, rank, before, after, make):
    """Check that the trainers that `make` gives for a stage and a mesh resume in another layout."""
    trainer = None
    if joined := join_mesh(before, rank):
        trainer = make(*joined)
        train(trainer, scale=joined[0] + 1)
        gathered[joined[0]] = gather(plain(trainer))
    save_together(folder, rank, before.world, trainer)
    if joined := join_mesh(after, rank):
        trainer = restore(folder, rank, after.world, make(*joined))
        assert gather(plain(trainer)) == gathered[joined[0]]
        train(trainer)
    return trainer


def check_state_of_another_shape(folder, rank):
    fsdp = Layout(1, (2,), False)
    hsdp = Layout(1, (2, 3), False)
    trainer = assert_resumes(folder, rank, fsdp, hsdp, lambda _, mesh: make_trainer(mesh, ByRows))
    (state,) = trainer["optimizer"].state.values()
    assert state["rows"].placements == state["flat"].placements == (Replicate(), Shard(0))
    assert state["columns"].placements == (Replicate(), Replicate())


def check_stages_with_names_of_their_own(folder, rank):
    def make(stage, mesh):
        return make_trainer(mesh, torch.optim.AdamW, f"layer{stage}")

    before = Layout(2, (2,), True)
    for number, after in enumerate([Layout(2, (1,), True), Layout(2, (3,), False)]):
        warned_threads.discard(threading.get_ident())
        assert_resumes(folder / str(number), rank, before, after, make)
        assert threading.get_ident() not in warned_threads
        barrier.wait()


def check_float8_training(folder, rank):
    config = Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
    convert = partial(convert_to_float8_training, config=config)

    def make(_, mesh):
        return make_trainer(mesh, torch.optim.AdamW, prepare=convert)

    trainer = assert_resumes(folder, rank, Layout(1, (2,), False), Layout(1, (4,), False), make)
    if rank < 4:
        assert "Float8" in type(trainer["model"].layer.weight.to_local()).__name__
        assert type(restore(folder, 0, 1, None)["model"]["layer.weight"]) is torch.Tensor


def check_quantized_state_resumes_only_in_its_own_layout(folder, rank):
    def make(mesh):
        # Of the 95 rows, the last rank gets too few to quantize. Of the 2, it gets none.
        model = torch.nn.Sequential(*(torch.nn.Linear(128, rows) for rows in (95, 2)))
        fully_shard(model, mesh=mesh)
        return {"model": model, "optimizer": AdamW8bit(model.parameters())}

    def list_local_bits(trainer):
        return [bits(weight.to_local()) for weight in trainer["model"].parameters()]

    _, mesh = join_mesh(Layout(1, (2, 3), False), rank)
    saved = make(mesh)
    train(saved)
    save_together(folder, rank, 6, saved)
    fresh = restore(folder, rank, 6, make(mesh))
    for scale in (-3, 2):
        train(saved, scale)
        train(fresh, scale)
    assert list_local_bits(fresh) == list_local_bits(saved)

    if joined := join_mesh(Layout(1, (2,), False), rank):
        other = make(joined[1])
        untouched = list_local_bits(other)
        with pytest.raises(CheckpointError, match=r"cannot be resharded.*leave the optimizer out"):
            restore(folder, rank, 2, other)
        assert list_local_bits(other) == untouched
        restore(folder, rank, 2, {"model": other["model"]})


def check_an_object_keeps_the_order_of_its_keys(folder, rank):
    class Mixed:
        def __init__(self):
            weight = distribute(torch.ones(6), mesh, [Shard(0)])
            self.values = OrderedDict(count=1, weight=weight, scale=torch.ones(1))

        def state_dict(self):
            return self.values

        def load_state_dict(self, saved):
            self.values = saved

    _, mesh = join_mesh(Layout(1, (6,), False), rank)
    save_together(folder, rank, 6, Mixed())
    assert gather(restore(folder, rank, 6, Mixed()).values) == gather(Mixed().values)


def check_a_shard_is_not_saved_alone(folder, rank):
    _, mesh = join_mesh(Layout(1, (6,), False), rank)
    assert (
        Snapshot({"w": distribute(torch.ones(6), mesh, [Replicate()])}).first_partial_tensor is None
    )
    state = {"w": distribute(torch.arange(12.0), mesh, [Shard(0)])}
    save_together(folder, rank, 6, state)
    with pytest.raises(MisuseError, match=r"state\['w'\] is sharded"):
        CheckpointManager(f"{folder}/rank{rank}").save(state, 2, alone=True)


def check_replicas_that_have_drifted(folder, rank):
    _, mesh = join_mesh(Layout(1, (2, 3), False), rank)
    local = torch.full([2], float(rank // 3))
    save_together(folder, rank, 6, DTensor.from_local(local, mesh, [Replicate(), Shard(0)]))
    assert restore(folder, rank, 7, torch.empty(6)).tolist() == [rank // 3] * 6


def check_interleaved_shards_of_format_2(folder, rank):
    """Check that shards which were stored as one box resume as they were, and are else refused."""
    _, mesh = join_mesh(Layout(1, (6,), False), rank)
    whole = torch.arange(24.0)
    weight = distribute(whole, mesh, [_StridedShard(0, split_factor=2)])
    as_one_box = LocalShard(weight.to_local(), [2 * rank], [24])
    states[rank] = as_one_box
    barrier.wait()
    if rank == 0:
        with mock.patch.object(SavedStep, "find_fault", return_value=None):
            assert not save(folder, *states)
    barrier.wait()
    assert restore(folder, rank, 6, torch.zeros_like(weight)).full_tensor().equal(whole)
    with pytest.raises(CheckpointError, match="no shard has element"):
        restore(folder, 0, 1, None)


def check_dcp_loads_interleaved_shards(folder, rank):
    _, mesh = join_mesh(Layout(1, (6,), False), rank)
    whole = torch.arange(24.0)
    save_together(folder, rank, 6, {"w": distribute(whole, mesh, [Shard(0)])})
    state = {"w": distribute(whole * 0, mesh, [_StridedShard(0, split_factor=2)])}
    dcp.load(state, storage_reader=CheckpointManager(folder).dcp_reader(), no_dist=True)
    assert state["w"].full_tensor().equal(whole)


def shard_in_two_dimensions(whole, mesh, placement):
    """Return a module whose weight is cut by tensor parallelism first, and then by FSDP2."""
    module = torch.nn.Module()
    module.weight = torch.nn.Parameter(distribute(whole, mesh["b"], [placement]))
    return fully_shard(module, mesh=mesh["a"])


def check_fsdp2_over_uneven_and_interleaved_shards(folder, rank):
    cases = [
        (7, Shard(0)),
        (24, _StridedShard(0, split_factor=2)),
        (21, _StridedShard(0, split_factor=3)),
    ]
    layouts = [Layout(1, shape, False) for shape in [(3, 2), (2, 3), (1, 6)]]
    meshes = [join_mesh(layout, rank)[1] for layout in layouts]
    warned_threads.discard(threading.get_ident())
    for (rows, placement), mesh in itertools.product(cases, meshes):
        whole = torch.arange(1.0, 2 * rows + 1).view(rows, 2)
        module = shard_in_two_dimensions(whole, mesh, placement)
        for piece, view in locate_tensors(module, writable=True).list_views():
            assert view.equal(whole[piece.box.slices()])

        path = folder / f"{rows} {mesh.shape}"
        save_together(path, rank, 6, module)
        assert restore(path, 0, 1, None)["weight"].equal(whole)
        for other_mesh in meshes:
            target = restore(
                path, rank, 6, shard_in_two_dimensions(whole * 0, other_mesh, placement)
            )
            expected = shard_in_two_dimensions(whole, other_mesh, placement)
            assert target.weight.to_local().equal(expected.weight.to_local())
    assert threading.get_ident() not in warned_threads


def check_fsdp2s_placements_from_distribute_tensor(folder, rank):
    _, mesh = join_mesh(Layout(1, (3, 2), False), rank)
    fused = _StridedShard(0, split_factor=2)
    whole = torch.arange(36.0)
    state = {"weight": distribute(whole, mesh, [fused, fused])}
    for piece, view in locate_tensors(state, writable=True).list_views():
        assert view.equal(whole[piece.box.slices()])
    save_together(folder / "literal", rank, 6, state)

    module = shard_in_two_dimensions(whole * 0, mesh, fused)
    assert module.weight.placements == state["weight"].placements
    optimizer = torch.optim.SGD(module.parameters(), lr=0, momentum=0.5)
    trainer = {"model": module, "optimizer": optimizer}
    warned_threads.discard(threading.get_ident())
    assert restore(folder / "literal", 0, 1, None)["weight"].equal(whole)
    restore(folder / "literal", rank, 6, module)
    module.weight.grad = module.weight.detach().clone()
    optimizer.step()
    save_together(folder / "fsdp", rank, 6, trainer)
    restore(folder / "fsdp", rank, 6, trainer)
    saved = restore(folder / "fsdp", 0, 1, None)
    assert saved["model"]["weight"].equal(whole)
    assert saved["optimizer"]["state"][0]["momentum_buffer"].equal(whole)
    assert threading.get_ident() not in warned_threads

    save_together(folder / "copy", rank, 6, module.weight.detach().clone())
    assert restore(folder / "copy", 0, 1, None).equal(whole)


def check_shards_that_were_saved_with_wrong_offsets(folder, rank):
    """Check that they resume in their layout, and give a warning in each."""
    _, mesh = join_mesh(Layout(1, (3, 2), False), rank)
    fused = _StridedShard(0, split_factor=2)
    whole = torch.arange(24.0)
    module = shard_in_two_dimensions(whole, mesh, fused)
    shard = local_shards.find_local_shard(module.weight, "weight", "save")
    states[rank] = {"weight": shard._replace(interleaved=shard.literal_tiles)}
    barrier.wait()
    if rank == 0:
        with mock.patch("runtime.checkpoint.snapshot.LOCATED", "a key that readers do not know"):
            assert not save(folder, *states)
    barrier.wait()

    warned_threads.discard(threading.get_ident())
    target = restore(folder, rank, 6, shard_in_two_dimensions(whole * 0, mesh, fused))
    assert target.weight.to_local().equal(module.weight.to_local())
    assert threading.get_ident() in warned_threads
    warned_threads.discard(threading.get_ident())
    restore(folder, 0, 1, None)
    assert threading.get_ident() in warned_threads


def check_dcp_is_refused_where_torch_misplaces_uneven_shards(folder, rank):
    _, mesh = join_mesh(Layout(1, (3, 2), False), rank)
    state = shard_in_two_dimensions(torch.arange(7.0), mesh, Shard(0)).state_dict()
    save_together(folder, rank, 6, state)
    checkpoints = CheckpointManager(folder)
    if rank == 5:  # It holds the last row, and torch's plan gives it none.
        with pytest.raises(dcp.CheckpointException, match=r"use the manager's restore\(\)"):
            dcp.load(state, storage_reader=checkpoints.dcp_reader(), no_dist=True)
    with pytest.raises(dcp.CheckpointException, match=r"use the manager's save\(\)"):
        dcp.save(state, storage_writer=CheckpointManager(folder / "new").dcp_writer(2))


def run_rank(rank, store, seeds, folder):
    dist.init_process_group("threaded", rank=rank, world_size=THREADS, store=store)
    checks = {name: check for name, check in globals().items() if name.startswith("check_")}
    for seed in seeds:
        checks[f"seed {seed}"] = Case(seed).run
    for name, check in checks.items():
        try:
            check(Path(folder, name), rank)
        except BaseException:
            print(f"{name}, rank {rank}:\n{traceback.format_exc()}", flush=True)
            os._exit(1)
        barrier.wait()


def main():
    first, count = map(int, sys.argv[1:])
    handler = logging.Handler()
    handler.emit = lambda record: warned_threads.add(record.thread)
    logging.getLogger("runtime").addHandler(handler)
    logging.getLogger("torch.distributed.tensor._redistribute").setLevel(logging.ERROR)

    # torchao compiles each step of its optimizers, which takes many seconds.
    torch.compile = lambda function, **options: function
    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    _install_threaded_pg()
    store = dist.HashStore()
    with tempfile.TemporaryDirectory() as folder:
        seeds = range(first, first + count)
        threads = [
            threading.Thread(target=run_rank, args=(rank, store, seeds, folder))
            for rank in range(THREADS)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    print(json.dumps(sum(outcomes, Counter())))


if __name__ == "__main__":
    main()
