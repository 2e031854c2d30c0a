"""Run on 2 ranks, by any launcher: map-style datasets. The program makes its own assertions."""

import logging
import os
from itertools import chain

import torch
import torch.distributed as dist
from torch.utils.data import RandomSampler

from runtime import MisuseError
from runtime.data import loader

ALL = list(range(27))


def gather(value):
    by_rank = [None] * dist.get_world_size()
    dist.all_gather_object(by_rank, value)
    return by_rank


def try_loop(batches):
    """Return what all ranks are told when they begin a loop."""
    told = []
    handler = logging.Handler()
    handler.emit = lambda record: told.append(f"warned: {record.getMessage()}")
    logging.getLogger("runtime.datasets").addHandler(handler)
    try:
        next(iter(batches))
    except MisuseError as error:
        told.append(f"refused: {error}")
    logging.getLogger("runtime.datasets").removeHandler(handler)
    return list(chain(*gather(told)))


def check_sampler():
    """The ranks divide one order, also through workers, and notice an order of a rank's own."""
    numbers = list(range(12))
    torch.manual_seed(dist.get_rank())
    batches = loader(numbers, 2, sampler=RandomSampler(numbers), divide=True, num_workers=1)
    assert sorted(chain(*gather(torch.cat(list(batches)).tolist()))) == numbers

    own = RandomSampler(numbers, generator=torch.Generator().manual_seed(dist.get_rank()))
    (told,) = try_loop(loader(numbers, 2, sampler=own, divide=True))
    assert "another order than another rank" in told


def main():
    rank = int(os.environ["RANK"])
    batches = loader(ALL, 4, shuffle=True, collate_fn=list)
    dist.init_process_group("gloo")
    assert sorted(chain(*gather(list(chain(*batches))))) == ALL

    # A loader that one rank has for itself does not disturb the comparison of the others.
    if rank == 0:
        assert len(list(loader(ALL[:5], 1, rank=0, world_size=1))) == 5
    assert try_loop(loader(ALL, 4)) == []

    for disagreeing in (loader(ALL, 4, shuffle=True, seed=rank), loader(ALL[rank:], 4)):
        (told,) = try_loop(disagreeing)
        assert told.startswith("refused"), told
        assert "another length or seed" in told

    # Ranks may have other samples, as when each draws its own.
    assert try_loop(loader([rank] * len(ALL), 4)) == []
    check_sampler()
    print("all checks have passed")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
