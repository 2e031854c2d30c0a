"""Three ranks. The last one comes late to collectives, and meanwhile asks the watchers."""

import os
import sys
from contextlib import contextmanager

import torch
import torch.distributed as dist

import runtime
from runtime.diagnosis.stack_clues import format_frame
from tests.support import watchers

LATE = 2

dist.init_process_group("gloo")
rank = dist.get_rank()
specs = [None] * 3
dist.all_gather_object(specs, runtime.current_worker()._spec)
own_spec = specs[rank]


def find_group(state, description):
    (group,) = [group for group in state.groups if group.description == description]
    return group


def look_at_waiting_rank(operation, description="the default group", waiting_rank=0):
    """Check that `waiting_rank` is in a collective that this rank has not entered."""

    def list_open(state):
        groups = [group for group in state.groups if group.description == description]
        return [collective for group in groups for collective in group.open_collectives]

    def has_only_this_one_open(state):
        # torch 2.16 says _all_gather_base.
        return [operation in collective.operation for collective in list_open(state)] == [True]

    # gloo's thread records the end of a collective only after it has let the caller go on.
    own_state = watchers.wait_for_state(own_spec, lambda state: not list_open(state))
    state = watchers.wait_for_state(specs[waiting_rank], has_only_this_one_open)
    theirs = find_group(state, description)
    ours = find_group(own_state, description)
    assert state.recorder_problem == "", state
    assert (theirs.name, theirs.world, theirs.members) == (ours.name, ours.world, ours.members)
    assert (theirs.own_rank, ours.own_rank) == (waiting_rank, LATE)
    assert theirs.open_collectives[0].number == ours.last_entered + 1, (theirs, ours)
    return theirs


@contextmanager
def come_late(*arguments):
    """Let the late rank look at another before it runs the block. Yield what it has seen."""
    yield look_at_waiting_rank(*arguments) if rank == LATE else None
    dist.barrier()


def check_plain_collective():
    modules_before = set(sys.modules)
    with come_late("all_reduce") as seen:
        if seen:
            (collective,) = seen.open_collectives
            assert (collective.input_sizes, collective.input_types) == (((4, 5),), ("Float",))
            pulse = watchers.wait_for_pulse(specs[0], lambda pulse: pulse.is_waiting)
            assert pulse.waiting_for == "a collective", pulse
            # Two are done. torch 2.16's counter is one lower.
            assert pulse.collectives_done in (1, 2), pulse
            assert not watchers.wait_for_next_pulse(own_spec).is_waiting
        dist.all_reduce(torch.ones(4, 5))
    assert not [name for name in set(sys.modules) - modules_before if name.startswith("torch")]


def check_sends_do_not_count():
    if rank == 0:
        dist.send(torch.ones(1), 1)
    if rank == 1:
        dist.recv(torch.ones(1), 0)
    with come_late("broadcast", "the default group", 1):
        dist.broadcast(torch.ones(1), LATE)


def check_subgroup():
    pair = dist.new_group([0, LATE], group_desc="pair")
    with come_late("all_reduce", "group pair") as seen:
        assert seen is None or seen.members == (0, LATE)
        if rank != 1:
            dist.all_reduce(torch.ones(1), group=pair)


def check_ddp():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    for _ in range(2):
        model(torch.ones(2, 8)).sum().backward()
    dist.barrier()
    loss = model(torch.ones(2, 8)).sum()
    with come_late("all_reduce"):
        loss.backward()


def check_fsdp_on_a_mesh():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (1, 3), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(torch.nn.Linear(9, 9), mesh=mesh["shard"])
    description = f"group {mesh['shard'].get_group().group_desc}".replace(
        "group default_pg", "the default group"
    )
    dist.barrier()
    with come_late("all_gather", description):
        model(torch.ones(2, 9)).sum().backward()


def check_async_collective_has_its_line():
    import torch._inductor

    dist.barrier()
    with come_late("all_reduce") as seen:
        if seen:
            (frame,) = seen.open_collectives[0].frames
            assert frame.code.startswith("work = dist.all_reduce(")
            state = watchers.wait_for_state(
                specs[0], lambda now: now.groups[0].numbers_by_call_path
            )
            numbers = state.groups[0].numbers_by_call_path[format_frame(frame)]
            assert numbers == [seen.open_collectives[0].number]
        work = dist.all_reduce(torch.ones(1), async_op=True)
        work.wait()


def check_group_that_the_recorder_has_forgotten():
    for _ in range(int(os.environ["TORCH_FR_BUFFER_SIZE"])):
        dist.barrier()
    state = watchers.fetch_state(own_spec)
    assert find_group(state, "the default group").last_entered > 0
    assert rank == 1 or find_group(state, "group pair").last_entered == 0

    (arrivals,) = watchers.fetch_arrivals(own_spec)
    numbers = [number for number, _ in arrivals.entered_at]
    assert numbers == list(range(numbers[0], arrivals.group.last_entered + 1))
    assert set(arrivals.operations) == {("gloo:barrier", 0)}
    dist.barrier()


def check_group_made_anew():
    old_world = watchers.fetch_state(own_spec).groups[0].world
    watchers.wait_for_pulse(own_spec, lambda pulse: pulse.has_process_group)
    dist.destroy_process_group()
    assert watchers.fetch_state(own_spec).groups == ()
    watchers.wait_for_pulse(own_spec, lambda pulse: not pulse.has_process_group)
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=3)
    with come_late("all_reduce") as seen:
        assert seen is None or (seen.last_entered == 1 and seen.world != old_world)
        dist.all_reduce(torch.ones(1))


check_plain_collective()
check_sends_do_not_count()
check_subgroup()
check_ddp()
check_fsdp_on_a_mesh()
check_async_collective_has_its_line()
check_group_that_the_recorder_has_forgotten()
check_group_made_anew()
print("checked")
