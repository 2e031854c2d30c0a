"""Use what needs no GPU, and see after each part that a forked child can still use one.

vLLM forks its engine unless torch has started CUDA. But `torch.cuda.is_available()` initializes the
driver without that, and the engine then dies.
"""

import inspect
import os
import traceback

import torch

import runtime


@runtime.rpc
def double(values):
    return values * 2


@runtime.rpc
async def double_async(values):
    return values * 2


def read_properties():
    worker = runtime.current_worker()
    for name, _ in inspect.getmembers(runtime.Worker, lambda member: isinstance(member, property)):
        getattr(worker, name)
    assert worker.job_info.accelerator_type == "GPU"


def import_public_names():
    for name in runtime.__all__:
        getattr(runtime, name)


def report_progress():
    worker = runtime.current_worker()
    with worker.phase("loading"):
        worker.report(step=1, loss=torch.ones(()))
    assert not worker.agree_to_stop()


def coordinate():
    runtime.barrier("start")
    with runtime.lock("settings"):
        runtime.kv.put("rate", 1)
    runtime.members()
    runtime.master()
    runtime.list_hosts()
    runtime.list_roles()


def call_handlers():
    own = runtime.RoleGroup("default")[0]
    large = torch.ones(1 << 20)
    own.call("double", large).result()
    own.call("double_async", runtime.put(large)).result()


def use_queue():
    queue = runtime.DataQueue("samples", is_master=True)
    queue.put(torch.ones(2))
    queue.get()


def load_data():
    list(runtime.data.loader(torch.arange(8), global_batch_size=4))
    workers = runtime.RoleGroup("default")
    list(runtime.data.rollouts(range(4), workers, "double", global_batch_size=2))


def save_and_restore():
    state = {"model": torch.nn.Linear(2, 2), "random": runtime.RandomState()}
    checkpoints = runtime.CheckpointManager("checkpoints")
    checkpoints.save(state, 1, durable=False)
    checkpoints.save(state, 2)
    checkpoints.wait_sync()
    checkpoints.restore(state)
    runtime.latest_checkpoint()


def transfer_weights():
    sender = runtime.WeightSender("policy", torch.nn.Linear(2, 2))
    receiver = runtime.WeightReceiver("policy", torch.nn.Linear(2, 2))
    sender.publish(1)
    assert receiver.update() == 1
    sender.release()


def can_fork_use_gpu():
    pid = os.fork()
    if pid == 0:
        try:
            torch.ones(1, device="cuda")
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    _, status = os.waitpid(pid, 0)
    return status == 0


def check_seed_does_not_replace_restored_generator():
    """Restore a GPU's generator before CUDA has started. That starts it."""
    if (pid := os.fork()) == 0:
        torch.rand(3, device="cuda")
        state = runtime.RandomState().state_dict()
        torch.save((state, torch.rand(3, device="cuda").tolist()), "generators.pt")
        os._exit(0)
    os.waitpid(pid, 0)

    state, expected = torch.load("generators.pt")
    torch.manual_seed(1)
    runtime.RandomState().load_state_dict(state)
    assert torch.rand(3, device="cuda").tolist() == expected


PARTS = (
    read_properties,
    import_public_names,
    report_progress,
    coordinate,
    call_handlers,
    use_queue,
    load_data,
    save_and_restore,
    transfer_weights,
)

for part in PARTS:
    part()
    assert can_fork_use_gpu(), f"{part.__name__} has initialized CUDA"

check_seed_does_not_replace_restored_generator()
assert not can_fork_use_gpu(), "the check cannot tell that CUDA is initialized"
print("passed")
