"""The roles of `test_weight_sender.py`. The driver has the others run this file's functions."""

import asyncio
import contextlib
import os
import pickle
import signal
import threading
import time
from concurrent.futures import wait
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.overrides import TorchFunctionMode

import runtime
from runtime import MisuseError, RoleGroup, WeightReceiver, WeightSender
from runtime.base import waits
from runtime.weights.messages import Pin, RenewPin, Unpin
from runtime.weights.process_groups.side_group import describe_participant
from runtime.weights.send import source

CPU = torch.device("cpu")


class Worker:
    @runtime.rpc
    def do(self, function, *args):
        return function(self, *args)

    @runtime.rpc
    async def list_awaited_workers(self):
        return [worker for wait in waits.list_open_waits() for worker in wait.on]


def make_model(version):
    """Make a model with tied weights, uneven shards and an integer buffer."""
    torch.manual_seed(version)
    model = torch.nn.Sequential(
        torch.nn.Embedding(1001, 64), torch.nn.LayerNorm(64), torch.nn.Linear(64, 1001)
    )
    model[2].weight = model[0].weight
    model.register_buffer("step", torch.tensor(2**40 + version))
    return model


def assert_has_version(tensors, version):
    expected = make_model(version).bfloat16().state_dict()
    torch.testing.assert_close(dict(tensors), expected, rtol=0, atol=0)


def list_copies():
    """Return the paths of this process's descriptors of published copies."""
    paths = []
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if "runtime-weights" in os.readlink(path):
                paths.append(path)
    return paths


def count_mappings():
    return Path("/proc/self/maps").read_text().count("runtime-weights")


def wait_for_key(key):
    wait_until(lambda: runtime.kv.get(key) is not None)
    return runtime.kv.get(key)


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


# -- FSDP2 trainers, and a rollout on their host and on another -----------------------------------


def create_sender(trainer):
    trainer.model = fully_shard(make_model(0))
    trainer.sender = WeightSender("policy", trainer.model, dtype=torch.bfloat16)


def publish(trainer, version, wait=None, timeout=None):
    """Publish a version, and spoil the model in the next line."""
    with torch.no_grad():
        rank = torch.distributed.get_rank()
        for own, whole in zip(
            trainer.model.parameters(), make_model(version).parameters(), strict=True
        ):
            own.to_local().copy_(whole.chunk(2)[rank])
        trainer.model.step.fill_(2**40 + version)
        published = trainer.sender.publish_async(version, wait, timeout)
        for own in trainer.model.parameters():
            own.zero_()
    return published.result()


def stay_in_a_collective(trainer):
    if torch.distributed.get_rank() == 1:
        wait_for_key("fetched")
    torch.distributed.barrier()


def fetch(rollout, version):
    if not hasattr(rollout, "receiver"):
        rollout.model = make_model(99).bfloat16()
        rollout.receiver = WeightReceiver("policy", rollout.model, share=False)
    assert rollout.receiver.update(min_version=version) == version
    assert_has_version(rollout.model.state_dict(), version)
    return rollout.receiver.received_bytes, count_mappings()


def get_stuck_in_a_transfer(rollout):
    def load(_tensors):
        runtime.kv.put(f"stuck {runtime.current_worker().actor_info.name}", os.getpid())
        threading.Event().wait()

    rollout.receiver.close()
    WeightReceiver("policy", load=load).update()


def describe_copy(_trainer):
    (path,) = list_copies()
    return path.stat().st_ino, path.stat().st_size


def release(trainer):
    (path,) = list_copies()
    with path.open("rb") as copy:
        assert os.fstat(copy.fileno()).st_blocks > 0
        trainer.sender.release()
        assert os.fstat(copy.fileno()).st_blocks == 0
    assert list_copies() == []


def check_trainers_and_rollouts():
    trainers = RoleGroup("trainer")
    rollouts = RoleGroup("rollout")

    def train(function, *args):
        return list(trainers.call("do", function, *args).result())

    train(create_sender)
    delivered = trainers.call("do", publish, 1, "rollout")
    results = rollouts.call("do", fetch, 1).result()
    assert sorted(mappings for _, mappings in results) == [0, 2], "one maps, one has a side group"
    model_bytes = 2 * (1001 * 64 + 2 * 64 + 1001) + 8
    for report in delivered.result():
        assert (report.version, report.failed) == (1, {})
        assert sorted(report.received) == ["rollout-0", "rollout-1"]
        assert report.received_bytes == 2 * model_bytes
        assert report.seconds > 0
    copies = train(describe_copy)
    assert all(size < 0.51 * model_bytes for _, size in copies)

    # A version may go back, and is served while one rank waits for the other in gloo.
    train(publish, 0)
    in_collective = trainers.call("do", stay_in_a_collective)
    rollouts.call("do", fetch, 0).result()
    runtime.kv.put("fetched", True)
    in_collective.result()
    assert train(describe_copy) == copies

    train(release)
    train(publish, 2)
    rollouts.call("do", fetch, 2).result()

    # The stall timeout is longer than the test, so only their deaths can free the trainers.
    stuck = [rollouts[rank].call("do", get_stuck_in_a_transfer) for rank in (0, 1)]
    pids = [wait_for_key(f"stuck rollout-{rank}") for rank in (0, 1)]
    with pytest.raises(runtime.RemoteError, match=r"within 0.1 s: .* fetched by rollout-\[0-1\]"):
        trainers[0].call("do", publish, 30, None, 0.1).result()
    with pytest.raises(runtime.RemoteError, match="repeating it could mix two training steps"):
        trainers[0].call("do", publish, 30).result()
    held_up = trainers.call("do", publish, 3, "rollout")
    wait_until(lambda: "rollout-1" in trainers[0].call("list_awaited_workers").result())
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for report in held_up.result():
        assert (report.received, sorted(report.failed)) == ((), ["rollout-0", "rollout-1"])
    wait(stuck)
    assert all(isinstance(call.exception(), runtime.PeerLostError) for call in stuck)
    wait_until(lambda: count_restarted_rollouts() == 2)
    rollouts.call("do", fetch, 3).result()


def count_restarted_rollouts():
    rollouts = [member for member in runtime.members() if member.role == "rollout"]
    return sum(member.incarnation == 1 and member.state == "running" for member in rollouts)


# -- a role of which one rank publishes, and returns ----------------------------------------------


def publish_and_return():
    if runtime.current_worker().actor_info.rank == 0:
        with WeightSender("reference", make_model(7), dtype=torch.bfloat16, ranks=[0]) as sender:
            sender.publish(7)
        runtime.kv.put("returning", True)
    else:
        with pytest.raises(MisuseError, match=r"ranks=\[0\] lacks the rank of early-1"):
            WeightSender("reference", make_model(7), ranks=[0])


def check_a_sender_that_has_returned():
    wait_for_key("returning")
    model = make_model(99).bfloat16()
    with WeightReceiver("reference", model) as receiver:
        assert receiver.update() == 7
        assert_has_version(model.state_dict(), 7)
        with pytest.raises(runtime.Closed, match="early-0 stopped publishing"):
            receiver.update(min_version=8)


# -- one process that sends and receives ----------------------------------------------------------


def check_arguments():
    tensors = {"w": torch.ones(3)}
    for arguments, message in [
        ({"name": ""}, "the name of the weights"),
        ({"tensors": [torch.ones(3)]}, "a module or a dict"),
        ({"dtype": "bfloat16"}, "choose from torch.bfloat16"),
        ({"dtype": torch.int8}, "choose from torch.bfloat16"),
        ({"ranks": 0}, "a list of ranks"),
        ({"ranks": [0, 1]}, "only the ranks 0 to 0"),
    ]:
        with pytest.raises(MisuseError, match=message):
            WeightSender(**{"name": "arguments", "tensors": tensors} | arguments)

    sender = WeightSender("arguments", tensors)
    with pytest.raises(MisuseError, match="already"):
        WeightSender("arguments", tensors)
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(sender)
    for version in (-1, 1.0, True, "1", None, 2**63, torch.tensor(1.5)):
        with pytest.raises(MisuseError, match="version="):
            sender.publish(version)
    for roles in (True, "", [], [0]):
        with pytest.raises(MisuseError, match="wait="):
            sender.publish(0, wait=roles)
    with pytest.raises(MisuseError, match="the role 'rolout'"):
        sender.publish(0, wait=["rollout", "rolout"])
    with pytest.raises(runtime.Timeout, match="rollout"):
        sender.publish(0, wait="rollout", timeout=0)

    receiver = WeightReceiver("arguments", {"w": torch.zeros(3)})
    for version in (np.int64(5), torch.tensor(6), np.array(4)):
        assert sender.publish(version) is None
        assert receiver.update() == int(version)
    sender.close()
    sender.close()
    with pytest.raises(runtime.Closed):
        sender.publish(7)

    # A new sender takes the name and the copy over, and the old one can no longer free that.
    successor = WeightSender("arguments", tensors)
    with torch.inference_mode():
        successor.publish(8)
    sender.release()
    assert receiver.update() == 8
    successor.release()
    receiver.close()


def check_a_changed_layout():
    tensors = {"w": torch.ones(3)}
    loaded = {}
    sender = WeightSender("growing", tensors, dtype=torch.float16)
    with WeightReceiver("growing", load=loaded.update) as receiver:
        sender.publish(0)
        receiver.update()
        tensors["w"] = torch.arange(12.0).view(3, 4).t()
        tensors["quantized"] = torch.ones(5).to(torch.float8_e4m3fn)
        sender.publish(1)
        assert receiver.update() == 1
    assert loaded["w"].equal(tensors["w"].half())
    assert loaded["quantized"].dtype == torch.float8_e4m3fn
    assert len(list_copies()) == 1
    sender.release()


class InterruptSecondCopy(TorchFunctionMode):
    copies = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.copies += function is torch.Tensor.copy_
        if self.copies == 2:
            raise KeyboardInterrupt
        return function(*args, **kwargs or {})


def check_failed_copies():
    tensors = {"a": torch.zeros(3), "b": torch.zeros(3)}
    received = {"a": torch.zeros(3), "b": torch.zeros(3)}
    sender = WeightSender("failing", tensors)
    sender.publish(0)
    for tensor in tensors.values():
        tensor.fill_(1)
    with pytest.raises(KeyboardInterrupt), InterruptSecondCopy():
        sender.publish(1)
    with WeightReceiver("failing", received) as receiver:
        with pytest.raises(runtime.Timeout):
            receiver.update(timeout=0.2)
        assert receiver.version is None

        tensors["huge"] = torch.zeros(1).expand(2**44)
        with pytest.raises(runtime.ResourceInsufficientError, match="Give the job more memory"):
            sender.publish(1)
        assert list_copies() == []
        del tensors["huge"]

        sender.publish(1)
        assert receiver.update() == 1
    assert received["b"].equal(torch.ones(3))
    sender.release()


def check_pins():
    """Play a receiver that is slow, and then one that has stalled."""
    sender = WeightSender("pinned", {"w": torch.ones(3)})
    me = describe_participant(CPU)

    def ask(request):
        return source.ask_source(me, "pinned", request).result()

    sender.publish(0)
    assert ask(Pin(attempt=1, copy=1, stall_timeout_s=600))
    publishing = threading.Thread(target=sender.publish, args=(1,))
    publishing.start()
    wait_until(lambda: ask(Pin(attempt=1, copy=1, stall_timeout_s=600)) is None)
    with pytest.raises(MisuseError, match="has not returned"):
        sender.release()
    progress = waits.count_progress()
    assert ask(RenewPin(attempt=1))
    assert waits.count_progress() > progress, "a publish that waits for it does not hang"
    assert publishing.is_alive()
    assert ask(Unpin(attempt=1))
    publishing.join()

    progress = waits.count_progress()
    assert ask(Pin(attempt=2, copy=1, stall_timeout_s=600)) is None
    assert ask(Pin(attempt=2, copy=2, stall_timeout_s=0.1))
    assert ask(RenewPin(attempt=2))
    sender.publish(2)
    assert not ask(RenewPin(attempt=2))
    assert not ask(Unpin(attempt=2))
    assert waits.count_progress() == progress
    sender.release()


def check_a_forked_child():
    sender = WeightSender("forking", {"w": torch.ones(3)})
    sender.publish(0)

    class Probe(torch.utils.data.Dataset):
        def __len__(self):
            return 1

        def __getitem__(self, index):
            for use in (lambda: sender.publish(1), sender.release, sender.close):
                with pytest.raises(MisuseError, match="was forked"):
                    use()
            return len(list_copies()), count_mappings()

    received = {"w": torch.zeros(3)}
    with WeightReceiver("forking", received) as receiver:
        receiver.update()
        loader = torch.utils.data.DataLoader(
            Probe(), batch_size=None, num_workers=1, multiprocessing_context="fork"
        )
        assert list(loader) == [[0, 0]]
        sender.publish(2)
        assert receiver.update() == 2
    assert received["w"].equal(torch.ones(3))
    sender.release()


async def check_async_code():
    sender = WeightSender("async", {"w": torch.ones(3)})
    with WeightReceiver("async", {"w": torch.zeros(3)}) as receiver:
        sender.publish_async(0, wait="rollout").cancel()
        assert await receiver.update_async() == 0
        delivered = sender.publish_async(1, wait="driver")
        assert await receiver.update_async(min_version=1) == 1
        assert (await delivered).received == ("driver-0",)
    sender.release()


def check_an_error_in_the_block():
    """Receivers go on waiting, since a trainer that fails is usually restarted."""
    sender = WeightSender("crashing", {"w": torch.ones(3)})
    sender.publish(0)
    with pytest.raises(ZeroDivisionError), sender:
        raise ZeroDivisionError
    with (
        WeightReceiver("crashing", {"w": torch.zeros(3)}) as receiver,
        pytest.raises(runtime.Timeout),
    ):
        receiver.update(min_version=1, timeout=0.2)
    sender.release()


def drive():
    check_arguments()
    check_a_changed_layout()
    check_failed_copies()
    check_pins()
    check_a_forked_child()
    asyncio.run(check_async_code())
    check_an_error_in_the_block()
    check_a_sender_that_has_returned()
    check_trainers_and_rollouts()
    print("all checks have passed")
