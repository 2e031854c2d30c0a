"""Check saves and restores on GPUs. `test_checkpoints.py` runs this program.

Without arguments it runs every `check_…` function in this process, and prints by name what went
wrong, as JSON. With a folder it is one rank of a job that resumes DDP and FSDP2 models.
"""

import asyncio
import gc
import json
import logging
import os
import sys
import tempfile
import threading
import traceback
from collections import deque
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import standin
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.utils._pytree import keystr, tree_leaves_with_path

import runtime
from tests.support.gpus import assert_copied

# Use the last GPU, since a thread that the runtime forgets to move is on the first.
GPU = torch.device("cuda", torch.cuda.device_count() - 1)
OTHER_GPU = torch.device("cuda:0")
WIDTH = 256
TENSOR_BYTES = WIDTH * WIDTH * 4


class Assigns:
    def __init__(self, values):
        self.values = values

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, saved):
        self.values = saved["values"]


class Copies(Assigns):
    def load_state_dict(self, saved):
        for own, new in zip(self.values, saved["values"], strict=True):
            own.copy_(new)


class ClearsAndAdds(Assigns):
    def load_state_dict(self, saved):
        for own, new in zip(self.values, saved["values"], strict=True):
            own.zero_()
            own.add_(new)


class Refuses(Assigns):
    def load_state_dict(self, saved):
        raise ValueError("another version")


def draw_matrices(count=6):
    return [torch.randn(WIDTH, WIDTH).to(GPU) for _ in range(count)]


def describe(value):
    """Return the device, dtype and values of all tensors in a nested value, by their keys."""
    found = []
    for _, leaf in sorted(tree_leaves_with_path(value), key=lambda pair: keystr(pair[0])):
        if hasattr(leaf, "state_dict"):
            found += describe(leaf.state_dict())
        elif isinstance(leaf, torch.Tensor):
            local = leaf.to_local() if hasattr(leaf, "to_local") else leaf
            found.append((leaf.device, leaf.dtype, hash(tuple(local.cpu().flatten().tolist()))))
    return found


def save(checkpoints, state, step=1):
    checkpoints.save(state, step).committed.result(120)


def assert_comes_back(checkpoints, saved, fresh):
    save(checkpoints, saved)
    checkpoints.restore(fresh)
    assert describe(fresh) == describe(saved)


@contextmanager
def needing_one_tensor_more():
    """Assert that the block's peak is at most one tensor above what it began or ended with."""
    gc.collect()
    standin.reset()
    before = standin.counters()["live"]
    yield
    gc.collect()
    counted = standin.counters()
    assert counted["peak"] - max(before, counted["live"]) <= TENSOR_BYTES, (before, counted)


@contextmanager
def watching_registrations(error=0):
    """Record the calls that pin and unpin. With an `error`, pinning fails."""
    cudart = torch.cuda.cudart()
    calls = []

    def record(what, address):
        maps = Path("/proc/self/maps").read_text()
        call = SimpleNamespace(what=what, address=address, is_mapped=f"{address:x}-" in maps)
        call.device = torch.cuda.current_device()
        call.thread = threading.current_thread()
        calls.append(call)

    def register(address, size, flags):
        record("pin", address)
        return error or cudart.cudaHostRegister(address, size, flags)

    def unregister(address):
        record("unpin", address)
        return cudart.cudaHostUnregister(address)

    watched = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=unregister)
    gc.collect()
    with mock.patch("torch.cuda.cudart", return_value=watched):
        yield calls


def make_trainer(wrap=lambda model: model, device=GPU, **options):
    layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(4)]
    # The last layer leaves a second rank an empty shard.
    model = wrap(torch.nn.Sequential(*layers, torch.nn.Linear(WIDTH, 1)).to(device))
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters(), **options)}


def train(trainer, device=GPU):
    trainer["model"](torch.ones(2, WIDTH, device=device)).sum().backward()
    trainer["optimizer"].step()
    trainer["optimizer"].zero_grad()


# This one comes first, while nothing has initialised CUDA.
def check_a_cpu_state_leaves_cuda_alone(checkpoints):
    assert_comes_back(checkpoints, Assigns([torch.ones(WIDTH, WIDTH)]), Assigns([torch.zeros(1)]))
    assert not torch.cuda.is_initialized()


def check_async_saves_and_restores_use_the_callers_device_and_stream(checkpoints):
    stream = torch.cuda.Stream(GPU)
    seen = []

    class Observes(Assigns):
        def load_state_dict(self, saved):
            seen.append((torch.cuda.current_device(), torch.cuda.current_stream()))

    async def main():
        state = {"weights": torch.zeros(WIDTH, WIDTH, device=GPU), "object": Observes([])}
        for step in (1, 2):
            standin.busy(0.05)
            state["weights"] += 1
            await checkpoints.save_async(state, step)
        for step in (1, 2):
            await checkpoints.restore_async(state, step)
            assert (state["weights"] == step).all()

    with torch.cuda.device(GPU), torch.cuda.stream(stream):
        asyncio.run(main())
    assert seen == [(GPU.index, stream)] * 2


def check_saves_copy_to_pinned_memory(checkpoints):
    matrix = draw_matrices(1)[0]
    state = {"plain": matrix, "transposed": matrix.t(), "gaps": matrix[:, ::2], "cpu": matrix.cpu()}
    with watching_registrations() as calls:
        for step in (1, 2, 3):
            matrix.add_(1)
            with needing_one_tensor_more():
                save(checkpoints, state, step)
            assert_copied(to_pageable=0, to_pinned=2.5 * TENSOR_BYTES)
    assert [(call.what, call.device) for call in calls] == [("pin", GPU.index)]
    restored = checkpoints.restore()
    assert all(restored[key].equal(state[key].cpu()) for key in state)


def check_a_save_waits_once_for_each_gpu_after_its_copies(checkpoints):
    state = [*draw_matrices(2), torch.ones(4, device=OTHER_GPU)]
    waits = []

    def current_stream(device):
        def synchronize():
            waits.append((device.index, standin.counters()["to_pinned"]))

        return SimpleNamespace(synchronize=synchronize)

    standin.reset()
    with mock.patch("torch.cuda.current_stream", current_stream):
        checkpoints.save(state, 1)
    assert waits == [(1, 2 * TENSOR_BYTES + 16), (0, 2 * TENSOR_BYTES + 16)]


def check_a_save_waits_for_copies_into_pinned_tensors_of_the_state(checkpoints):
    offloaded = torch.zeros(WIDTH, WIDTH, pin_memory=True)
    # As after `offloaded.copy_(ones, non_blocking=True)` on a GPU that is still busy.
    stream = SimpleNamespace(synchronize=lambda: offloaded.fill_(1))
    states = {1: [*draw_matrices(1), offloaded], 2: [offloaded]}
    for step, state in states.items():
        offloaded.zero_()
        with mock.patch("torch.cuda.current_stream", return_value=stream):
            save(checkpoints, state, step)
        assert checkpoints.restore(step=step)[-1].min() == 1


def check_a_restore_leaves_the_tensor_alone_whose_rows_an_object_keeps(checkpoints):
    data_set = torch.stack(draw_matrices(8))
    before = describe(data_set)
    replay_buffer = Assigns(list(data_set[:4]))
    saved = describe(replay_buffer)
    save(checkpoints, replay_buffer)
    replay_buffer.values = list(data_set[4:])
    checkpoints.restore(replay_buffer)
    assert describe(replay_buffer) == saved
    assert describe(data_set) == before


def check_memory_is_unpinned_before_it_is_unmapped(checkpoints):
    with watching_registrations() as calls, tempfile.TemporaryDirectory() as folder:
        growing = runtime.CheckpointManager(folder)
        save(growing, draw_matrices(1))
        larger = draw_matrices(8)
        standin.reset()
        save(growing, larger, step=2)
        assert_copied(to_pageable=0)
        del growing
        for thread in threading.enumerate():
            if folder in thread.name:
                thread.join()
        gc.collect()
    assert [call.what for call in calls] == ["pin", "unpin", "pin", "unpin"]
    assert all(call.is_mapped and call.device == GPU.index for call in calls)


def check_a_forked_child_does_not_unpin(checkpoints):
    with watching_registrations() as calls:
        save(checkpoints, draw_matrices(1))
        checkpoints.wait_sync()
        if (child := os.fork()) == 0:
            try:
                # The child's own save lets go of the parent's memory.
                save(checkpoints, [torch.ones(3)], step=2)
                gc.collect()
                os._exit(len(calls) - 1)
            finally:
                os._exit(99)
    assert os.waitpid(child, 0)[1] == 0


def check_a_failure_to_pin_warns_once(checkpoints):
    log = logging.getLogger("runtime.transport.staging")
    with watching_registrations(error=2) as calls, mock.patch.object(log, "warning") as warning:
        for count in (1, 1, 8):
            state = draw_matrices(count)
            save(checkpoints, state)
    assert warning.call_count == 1
    assert [call.what for call in calls] == ["pin", "pin"]
    # CUDA keeps the error with the thread that made the call.
    assert threading.current_thread() not in [call.thread for call in calls]
    assert checkpoints.restore()[7].equal(state[7].cpu())


def check_dcp_copies_to_pinned_memory_and_reads_in_place(checkpoints):
    state = {"weights": draw_matrices()}
    with watching_registrations() as calls:
        for step in (1, 2):
            standin.reset()
            dcp.save(state, storage_writer=checkpoints.dcp_writer(step))
            assert_copied(to_pageable=0)
    assert len(calls) == 1
    fresh = {"weights": draw_matrices()}
    with needing_one_tensor_more():
        dcp.load(fresh, storage_reader=checkpoints.dcp_reader())
    assert describe(fresh) == describe(state)


def check_dcp_reads_a_tuple_to_its_device(checkpoints):
    save(checkpoints, {"pair": (torch.ones(3, device=GPU), torch.ones(2))})
    fresh = {"pair": (torch.zeros(3, device=GPU), torch.zeros(2))}
    dcp.load(fresh, storage_reader=checkpoints.dcp_reader())
    assert describe(fresh) == describe([torch.ones(3, device=GPU), torch.ones(2)])


def check_tensors_come_back_where_they_are_shown(checkpoints):
    def make(length):
        def draw(device=GPU, size=3):
            return torch.randn(size).to(device)

        nested = {
            "dict": {7: draw(), "other gpu": draw(OTHER_GPU), "cpu": draw("cpu")},
            "tuple": (draw("cpu"), [draw()]),
            "resized": draw(size=length),
            "empty": draw(size=0),
            "history": [draw() for _ in range(length)],
            "recent": deque(draw() for _ in range(length)),
        }
        return {
            "object": Assigns(nested),
            "history": [draw() for _ in range(length)],
            "recent": deque(draw() for _ in range(length)),
        }

    assert_comes_back(checkpoints, make(3), make(1))


def check_dcp_keys_find_their_device(checkpoints):
    dcp.save({"a": Assigns({7: torch.ones(3)})}, storage_writer=checkpoints.dcp_writer(1))
    fresh = Assigns({7: torch.zeros(3, device=GPU)})
    checkpoints.restore({"a": fresh})
    assert describe(fresh) == describe(torch.ones(3, device=GPU))


def check_what_is_not_shown_stays_on_the_cpu(checkpoints):
    save(checkpoints, Assigns(torch.ones(3, device=GPU)))
    assert describe(checkpoints.restore(Assigns(None))) == describe(torch.ones(3))


def check_torchs_own_objects(checkpoints):
    class Scaled(torch.nn.BatchNorm1d):
        def get_extra_state(self):
            return {"scale": self.scale}

        def set_extra_state(self, state):
            self.scale = state["scale"]

    def make():
        state = make_trainer(lr=torch.tensor(0.01, device=GPU), foreach=False)
        state["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(state["optimizer"], 0.5)
        state["average"] = AveragedModel(state["model"], device=GPU)
        state["scaler"] = torch.amp.GradScaler()
        state["norm"] = Scaled(3).to(GPU)
        state["norm"].scale = torch.randn(3).to(GPU)
        return state

    state = make()
    train(state)
    state["scheduler"].step()
    state["average"].update_parameters(state["model"])
    assert_comes_back(checkpoints, state, make())


def check_objects_are_not_on_the_gpu_twice(checkpoints):
    def make():
        odd = [torch.randn(4, 4).to(GPU)[1:2, 0], torch.randn(()).to(GPU)]
        flat = torch.stack(draw_matrices())
        return {
            "assigns": Assigns(draw_matrices() + odd),
            "copies": Copies([matrix.t() for matrix in draw_matrices()]),
            "views": Copies(list(flat)),
            "tied": Copies(draw_matrices() * 2),
            "small ones": [Assigns([matrix]) for matrix in draw_matrices()],
            "recent": deque(draw_matrices()),
        }

    state = make()
    save(checkpoints, state)
    fresh = make()
    with needing_one_tensor_more():
        checkpoints.restore(fresh)
    assert describe(fresh) == describe(state)


def check_shared_memory_does_not_mix_values(checkpoints):
    saved = {"model": draw_matrices(), "average": Assigns(draw_matrices())}
    saved["same"] = Assigns(draw_matrices())
    saved["expanded"] = Assigns(draw_matrices())
    weights = draw_matrices()
    fresh = {"model": weights, "average": Assigns([weight.detach() for weight in weights])}
    fresh["same"] = Assigns(draw_matrices(1) * 6)
    fresh["expanded"] = Assigns([row[0].expand(WIDTH, WIDTH) for row in draw_matrices()])
    assert_comes_back(checkpoints, saved, fresh)


def check_a_small_object_gets_new_tensors(checkpoints):
    zeros = torch.zeros(3, device=GPU)
    assert_comes_back(checkpoints, Assigns(zeros + 1), Assigns(zeros))
    assert not zeros.any()


def check_moments_get_the_layout_of_their_parameter(checkpoints):
    def make_state():
        model = torch.nn.Conv2d(3, 4, 2).to(GPU, memory_format=torch.channels_last)
        return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}

    saved = make_state()
    saved["model"].weight.sum().backward()
    saved["optimizer"].step()
    fresh = make_state()
    # The second time, the optimizer has a state whose memory the restore reuses.
    for _ in range(2):
        assert_comes_back(checkpoints, saved, fresh)
        weight = fresh["model"].weight
        assert fresh["optimizer"].state[weight]["exp_avg"].stride() == weight.stride()


def check_an_adopted_parameter_is_trained_on_its_gpu(checkpoints):
    def make_object():
        return Assigns([torch.nn.Parameter(matrix) for matrix in draw_matrices()])

    fresh = make_object()
    assert_comes_back(checkpoints, {"object": make_object()}, {"object": fresh})
    assert all(each.requires_grad and each.device == GPU for each in fresh.values)


def check_an_object_that_clears_itself_first(checkpoints):
    assert_comes_back(checkpoints, ClearsAndAdds(draw_matrices()), ClearsAndAdds(draw_matrices()))


def check_a_refused_restore_changes_nothing(checkpoints):
    save(checkpoints, {"object": Assigns(draw_matrices()), "last": torch.ones(3)})
    fresh = {"object": Refuses(draw_matrices())}
    before = describe(fresh)
    with pytest.raises(ValueError, match="another version"):
        checkpoints.restore(fresh)
    with pytest.raises(runtime.CheckpointError, match="does not fit"):
        checkpoints.restore(fresh | {"last": torch.ones(4)})
    assert describe(fresh) == before


def check_an_optimizer_is_not_on_the_gpu_twice(checkpoints):
    assert_resumes_within_its_memory(checkpoints, lambda model: model, GPU)


def check_each_byte_of_a_trainer_is_restored_once_from_pinned_memory(checkpoints):
    def make_state():
        model = torch.nn.Linear(1024, 1024, bias=False, device=GPU)
        return {"model": model, "optimizer": torch.optim.RMSprop(model.parameters())}

    trained = make_state()
    trained["model"].weight.sum().backward()
    trained["optimizer"].step()
    save(checkpoints, trained)
    moment = trained["optimizer"].state[trained["model"].weight]["square_avg"].cpu()
    for state in (trained, make_state()):
        standin.reset()
        checkpoints.restore(state)
        assert_copied(from_pinned=8 << 20, from_pageable=0, to_pageable=0, to_pinned=0)
        assert state["optimizer"].state[state["model"].weight]["square_avg"].cpu().equal(moment)


def check_optimizers_that_share_their_moments_get_their_own(checkpoints):
    saved = {"first": make_trainer(), "second": make_trainer()}
    fresh = {"first": make_trainer(), "second": make_trainer()}
    for trainer in (*saved.values(), saved["second"], fresh["first"]):
        train(trainer)
    fresh["second"]["optimizer"].load_state_dict(fresh["first"]["optimizer"].state_dict())
    assert_comes_back(checkpoints, saved, fresh)


def assert_resumes_within_its_memory(checkpoints, wrap, device):
    running = make_trainer(wrap, device)
    train(running, device)
    save(checkpoints, running)
    at_the_save = describe(running)
    train(running, device)
    one_step_later = describe(running)
    for trainer in (running, make_trainer(wrap, device)):
        with needing_one_tensor_more():
            checkpoints.restore(trainer)
        assert describe(trainer) == at_the_save
        train(trainer, device)
        assert describe(trainer) == one_step_later


class AppState:
    """The wrapper of torch's tutorial on distributed checkpoints."""

    def __init__(self, model, optimizer):
        self.model = model
        self.optimizer = optimizer

    def state_dict(self):
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer}

    def load_state_dict(self, saved):
        set_state_dict(
            self.model,
            self.optimizer,
            model_state_dict=saved["model"],
            optim_state_dict=saved["optimizer"],
        )


def hold_steps(folder, device):
    """Hold four steps, of which the job's end is to write the last. Both copies are pinned."""
    checkpoints = runtime.CheckpointManager(folder, name="held")
    matrix = torch.zeros(WIDTH, WIDTH, device=device)
    with watching_registrations() as calls:
        for step in (1, 2, 3, 4):
            matrix.fill_(step)
            standin.reset()
            checkpoints.save(matrix, step, durable=False)
            assert_copied(to_pageable=0, to_pinned=TENSOR_BYTES)
    matrix.zero_()
    assert [call.what for call in calls] == ["pin", "pin"]


def run_rank(folder):
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("cpu:gloo,cuda:nccl")
    mesh = init_device_mesh("cuda", (dist.get_world_size(),))
    wraps = {"ddp": DistributedDataParallel, "fsdp": lambda model: fully_shard(model, mesh=mesh)}
    for name, wrap in wraps.items():
        checkpoints = runtime.CheckpointManager(folder, name=name)
        assert_resumes_within_its_memory(checkpoints, wrap, device)

        trainer = make_trainer(wrap, device)
        train(trainer, device)
        save(checkpoints, AppState(**trainer), step=2)
        at_the_save = describe(trainer)
        train(trainer, device)
        with needing_one_tensor_more():
            checkpoints.restore(AppState(**trainer))
        assert describe(trainer) == at_the_save
    hold_steps(folder, device)
    assert standin.counters()["used_devices"] == 1 << device.index
    print("resumed on", device)


def run_checks():
    failures = {}
    for name, check in globals().copy().items():
        if name.startswith("check_"):
            with tempfile.TemporaryDirectory() as folder:
                checkpoints = runtime.CheckpointManager(folder)
                try:
                    check(checkpoints)
                    checkpoints.wait_sync()
                    failures[name] = ""
                except (Exception, pytest.fail.Exception, dcp.CheckpointException):
                    failures[name] = traceback.format_exc()
                del checkpoints
    print(json.dumps(failures))


if __name__ == "__main__":
    if sys.argv[1:]:
        run_rank(sys.argv[1])
    else:
        run_checks()
