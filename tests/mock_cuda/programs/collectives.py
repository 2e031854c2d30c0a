"""Compare NCCL's collectives, sends and receives with torch's results on the CPU.

It has three ranks. Each argument gives one of them its variables, as JSON.
"""

import json
import os
import sys

import torch
import torch.distributed as dist

RANK = int(os.environ["RANK"])
SIZE = 3


def make_values(rank, shape, dtype):
    """Return small integers, whose sums are exact in each type."""
    generator = torch.Generator().manual_seed(rank)
    return torch.randint(-20, 20, shape, generator=generator).to(dtype)


def assert_equal(result, expected):
    assert torch.equal(result.cpu(), expected.to(result.dtype)), (result.dtype, result.shape)


def check_one_row_for_each_rank(count, dtype):
    rows = torch.stack([make_values(rank, (count,), dtype) for rank in range(SIZE)])

    for operator, expected in [
        (dist.ReduceOp.SUM, rows.sum(0)),
        (dist.ReduceOp.MIN, rows.amin(0)),
        (dist.ReduceOp.MAX, rows.amax(0)),
    ]:
        values = rows[RANK].cuda()
        dist.all_reduce(values, operator)
        assert_equal(values, expected)

    values = rows[RANK].cuda()
    dist.broadcast(values, src=1)
    assert_equal(values, rows[1])

    values = rows[RANK].cuda()
    dist.reduce(values, dst=2)
    assert_equal(values, rows.sum(0) if RANK == 2 else rows[RANK])

    gathered = torch.zeros_like(rows).flatten().cuda()
    dist.all_gather_single(gathered, rows[RANK].cuda())
    assert_equal(gathered, rows.flatten())


def check_one_row_for_each_pair(count, dtype):
    rows = torch.stack([make_values(rank, (SIZE, count), dtype) for rank in range(SIZE)])
    outgoing = rows[RANK].flatten().cuda()
    incoming = rows[:, RANK]

    reduced = torch.zeros(count, dtype=dtype).cuda()
    dist.reduce_scatter_single(reduced, outgoing)
    assert_equal(reduced, incoming.sum(0))

    # This consists of sends and receives, also to the own rank.
    received = torch.zeros(SIZE * count, dtype=dtype).cuda()
    dist.all_to_all_single(received, outgoing)
    assert_equal(received, incoming.flatten())


def check_averages_in_a_split_group():
    pair = dist.new_group([0, 2])
    if RANK == 1:
        return
    for dtype in (torch.float32, torch.int32):
        values = torch.tensor([-2 * RANK], dtype=dtype).cuda()
        dist.all_reduce(values, dist.ReduceOp.AVG, pair)
        assert values.item() == -2


os.environ.update(json.loads(sys.argv[1 + RANK]))
torch.cuda.set_device(RANK)
dist.init_process_group("nccl", device_id=torch.device("cuda", RANK))
# The smallest messages go by the protocol LL, and the largest take several channels and chunks.
for count, dtype in [(1, torch.int64), (1001, torch.bfloat16), (700_001, torch.float32)]:
    check_one_row_for_each_rank(count, dtype)
    check_one_row_for_each_pair(count, dtype)
check_averages_in_a_split_group()
dist.destroy_process_group()
print("passed")
