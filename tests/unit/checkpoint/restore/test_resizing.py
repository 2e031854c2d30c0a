"""Restore optimizers and generators on other ranks."""

import random

import numpy as np
import pytest
import torch

from runtime import CheckpointError, MisuseError, TensorShard
from runtime.checkpoint.format.blobs import BLOCK_BYTES, BlobReader
from runtime.checkpoint.restore.objects import FixedLayout
from tests.unit.checkpoint.restore.restores import make_layers, play_rank, restore
from tests.unit.checkpoint.saves import save

__all__ = ["play_rank"]  # This is a fixture.


class Owning(torch.optim.Optimizer):
    """Counts the steps in the state of the parameters, or of the rows, that its rank owns."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self, rank, world, by_rows=False):
        for number, weight in enumerate(self.param_groups[0]["params"]):
            if by_rows:
                self.state[weight]["count"] = torch.full((1, 2), float(rank))
            elif number % world == rank:
                self.state[weight].setdefault("count", torch.zeros(2, 2)).add_(1 + number)


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def state_dict(self):
        return {"optimizers": [self.inner.state_dict()]}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["optimizers"][0])


class ListWrapper(Wrapper):
    def state_dict(self):
        return [self.inner.state_dict()]

    def load_state_dict(self, state):
        self.inner.load_state_dict(state[0])


def make_state(wrap=None, kind=Owning, seed=0):
    torch.manual_seed(seed)
    model = make_layers()
    optimizer = kind(model.parameters())
    return {"model": model, "optimizer": wrap(optimizer) if wrap else optimizer}, optimizer


@pytest.mark.parametrize("worlds", [(2, 1), (1, 2, 1), (2, 3, 3, 2, 1)])
@pytest.mark.parametrize("wrap", [None, Wrapper, ListWrapper])
def test_each_parameter_keeps_its_owners_state_through_resizes(tmp_path, worlds, wrap):
    for launch, world in enumerate(worlds):
        states = []
        for rank in range(world):
            state, optimizer = make_state(wrap)
            if launch:
                restore(tmp_path / str(launch - 1), state, rank, world)
            optimizer.step(rank, world)
            states.append(state)
        assert not save(tmp_path / str(launch), *states)
    counts = [optimizer.state[weight]["count"][0, 0] for weight in state["model"].parameters()]
    assert counts == [len(worlds) * (1 + number) for number in range(3)]


def test_a_program_may_drop_the_state_of_other_ranks_parameters(tmp_path):
    state, optimizer = make_state()
    optimizer.step(0, 1)
    assert not save(tmp_path / "whole", state)
    states = []
    for rank in range(2):
        state, optimizer = make_state()
        restore(tmp_path / "whole", state, rank, 2)
        for weight in list(state["model"].parameters())[1 - rank :: 2]:
            del optimizer.state[weight]
        states.append(state)
    assert not save(tmp_path / "divided", *states)
    state, optimizer = make_state()
    restore(tmp_path / "divided", state)
    assert [each["count"][0, 0] for each in optimizer.state.values()] == [1, 2, 3]


def test_owned_state_in_tensor_shards_goes_only_to_its_next_owner(tmp_path):
    def make(rank, world, scale):
        momenta = {f"w{n}": torch.full((2, 2), scale * n) for n in range(rank, 4, world)}
        shards = {name: TensorShard(each, (0, 0), each.shape) for name, each in momenta.items()}
        return momenta, {"momenta": shards}

    assert not save(tmp_path, make(0, 2, 1.0)[1], make(1, 2, 1.0)[1])
    momenta, state = make(0, 3, -1.0)
    restore(tmp_path, state, 0, 3)
    assert {name: each[0, 0] for name, each in momenta.items()} == {"w0": 0, "w3": 3}
    assert state["momenta"].keys() == {"w0", "w3"}


@pytest.fixture
def hashed_sizes(monkeypatch):
    """Return a list that gets the size of each range which a restore reads to compare it."""
    sizes = []
    map_pieces = BlobReader.map_pieces

    def record(reader, function, blob, start, end):
        sizes.append(end - start)
        return map_pieces(reader, function, blob, start, end)

    monkeypatch.setattr(BlobReader, "map_pieces", record)
    return sizes


@pytest.mark.parametrize("wrap", [None, Wrapper])
def test_replicated_state_of_another_librarys_optimizer_is_read_once(tmp_path, hashed_sizes, wrap):
    states = []
    for _ in range(2):
        state, optimizer = make_state(wrap)
        optimizer.step(0, 1)
        states.append(state)
    assert not save(tmp_path, *states)
    state, optimizer = make_state(wrap)
    restore(tmp_path, state, 2, 3)
    assert [each["count"][0, 0] for each in optimizer.state.values()] == [1, 2, 3]
    assert not hashed_sizes


def test_the_step_counts_of_the_ranks_are_not_compared(tmp_path, hashed_sizes):
    def make(rank):
        model = torch.nn.Linear(256, 256, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = Owning(model.parameters())
        optimizer.state[model.weight]["step"] = torch.tensor(5.0)
        return {"all": {"model": model, "optimizer": optimizer, "loss": torch.tensor(rank)}}

    assert not save(tmp_path, make(0), make(1))
    restore(tmp_path, make(0))
    assert not hashed_sizes


def test_a_second_resize_reads_the_stale_copies_of_all_ranks_once(tmp_path, hashed_sizes):
    def make():
        model = torch.nn.ParameterList(torch.zeros(2) for _ in range(6))
        return {"model": model, "optimizer": Owning(model.parameters())}

    for launch, world in enumerate((3, 6)):
        states = [make() for _ in range(world)]
        for rank, state in enumerate(states):
            if launch:
                restore(tmp_path / "0", state, rank, world)
            for weight in list(state["model"])[rank::world]:
                own = state["optimizer"].state[weight]
                own.setdefault("count", torch.zeros(BLOCK_BYTES // 4)).add_(1)
        assert not save(tmp_path / str(launch), *states)
    hashed_sizes.clear()
    optimizer = restore(tmp_path / "1", make())["optimizer"]
    assert [each["count"][0] for each in optimizer.state.values()] == [2] * 6
    assert sum(hashed_sizes) <= 2 * 6 * BLOCK_BYTES


def test_an_entry_of_the_runtime_refuses_other_ranks_with_its_own_advice(tmp_path):
    class Entry(Wrapper):
        """Has the layout of `DeepSpeedState`."""

        def state_dict(self):
            layout = FixedLayout({"ranks": self.world}, "convert it")
            return {"layout": layout} | super().state_dict()

        def load_state_dict(self, state):
            raise AssertionError

        load_state_dict.__module__ = "runtime.integrations.deepspeed"

    def make(rank, world):
        state, optimizer = make_state(Entry)
        optimizer.step(rank, world, by_rows=True)
        state["optimizer"].world = world
        return state

    assert not save(tmp_path, make(0, 2), make(1, 2))
    with pytest.raises(CheckpointError, match="ranks=2, but has 1 here: convert it"):
        restore(tmp_path, make(0, 1))


@pytest.mark.parametrize("wrap", [None, Wrapper])
@pytest.mark.parametrize("keys", [("model", "optimizer"), ("optimizer",)])
def test_state_that_is_divided_by_rows_is_refused_on_other_ranks(tmp_path, wrap, keys):
    def make(rank):
        state, optimizer = make_state(wrap)
        optimizer.step(rank, 2, by_rows=True)
        return {key: state[key] for key in keys}

    assert not save(tmp_path, make(0), make(1))
    restore(tmp_path, make(0), 1, 2)
    for world in (1, 3):
        with pytest.raises(CheckpointError, match=r"state\['optimizer'\].*Resume on 2 ranks"):
            restore(tmp_path, make(0), 0, world)
    assert restore(tmp_path, {"optimizer": None})["optimizer"]


def test_rows_that_are_created_as_tensor_shards_resume_on_other_ranks(tmp_path):
    def make(rank, world):
        rows = torch.arange(12.0).view(6, 2).chunk(world)[rank]
        return rows, {"momenta": {"weight": TensorShard(rows, (rank * len(rows), 0), (6, 2))}}

    assert not save(tmp_path, make(0, 2)[1], make(1, 2)[1])
    rows, state = make(1, 3)
    rows.zero_()
    restore(tmp_path, state, 1, 3)
    assert rows.tolist() == [[4, 5], [6, 7]]


def test_a_wrapper_of_a_ranks_own_parameters_is_refused_on_other_ranks(tmp_path):
    def make(rank, world):
        model = make_layers()
        own = list(model.parameters())[rank::world]
        return {"model": model, "optimizer": Wrapper(torch.optim.Adam(own))}

    assert not save(tmp_path, make(0, 2), make(1, 2))
    with pytest.raises(CheckpointError, match=r"state\['optimizer'\] has groups of \[3\]"):
        restore(tmp_path, make(0, 1))


def test_an_optimizer_is_not_taken_for_torchs_by_the_name_of_its_module(tmp_path):
    kind = type("Adam", (Owning,), {"__module__": "torch.optim.adam"})
    states = []
    for rank in range(2):
        state, optimizer = make_state(kind=kind)
        optimizer.step(rank, 2, by_rows=True)
        states.append(state)
    assert not save(tmp_path, *states)
    with pytest.raises(CheckpointError, match="divides its state"):
        restore(tmp_path, make_state(kind=kind)[0])


@pytest.mark.parametrize("wrap", [None, Wrapper])
@pytest.mark.parametrize(
    ("kind", "seeds"),
    [(torch.optim.Adam, (0, 0)), (type("Other", (torch.optim.Adam,), {}), (0, 1))],
)
def test_replicas_that_train_apart_keep_their_own_state(tmp_path, wrap, kind, seeds):
    states = []
    for rank, seed in enumerate(seeds):
        state, optimizer = make_state(wrap, kind, seed)
        optimizer.param_groups[0]["lr"] = 0
        for weight in state["model"].parameters():
            weight.grad = torch.full((2, 2), 10.0 + 10 * rank)
        optimizer.step()
        states.append(state | {"loss": torch.tensor(rank)})
    assert not save(tmp_path, *states)
    state, optimizer = make_state(wrap, kind)
    restore(tmp_path, state | {"loss": torch.tensor(9)})
    assert [each["exp_avg"][0, 0] for each in optimizer.state.values()] == [1, 1, 1]


def seed_torch(seed):
    return torch.Generator().manual_seed(seed)


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.rand((), generator=generator).item()
    return generator.random()


@pytest.mark.parametrize(
    "make", [seed_torch, np.random.default_rng, np.random.RandomState, random.Random]
)
def test_a_generator_goes_on_in_place_and_a_new_rank_follows_the_seeds(tmp_path, play_rank, make):
    def resume(seed):
        generator = make(seed)
        assert restore(tmp_path, {"generator": generator})["generator"] is generator
        return draw(generator)

    saved = make(5)
    draw(saved)
    assert not save(tmp_path, {"generator": saved})
    following = draw(saved)
    assert resume(9) == following
    play_rank(1, 2)
    if make in (np.random.RandomState, random.Random):
        with pytest.raises(MisuseError, match="whether the ranks share its seed"):
            resume(5)
    else:
        assert resume(5) == following
        assert resume(6) not in (following, draw(make(6)))
