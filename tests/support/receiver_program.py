"""A job in which FSDP2 trainers publish weights, and replicas of several kinds receive them.

`python -m tests.support.receiver_program [HOSTS]` runs all checks, and prints the name of each.
With hosts of 4, 2 and 2 slots, each role has a host of its own.
"""

import asyncio
import gc
import os
import pickle
import signal
import sys
import threading
import time
import weakref
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import runtime
from runtime.base import waits
from runtime.weights.receive import receiving
from runtime.weights.send.lane_sending import LaneSender

WAIT_S = 120
WIDTH = 1100
"""With this width, some pieces travel in place and others are packed, in several rounds."""
NAME = "policy"


def choose_device():
    return "cuda" if torch.cuda.is_available() else "cpu"


def build_model(dtype=torch.float32):
    layers = [torch.nn.Linear(WIDTH, 2 * WIDTH), torch.nn.Linear(2 * WIDTH, WIDTH)]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(WIDTH, 7))
    return model.to(choose_device(), dtype)


def make_values(version, name, like):
    """Return the part of a version of a tensor that `like` should hold."""
    generator = torch.Generator().manual_seed(1000 * version + sum(name.encode()))
    whole = torch.randn(like.shape, generator=generator).bfloat16().to(like.device, like.dtype)
    if not isinstance(like, DTensor):
        return whole
    return distribute_tensor(
        whole, like.device_mesh, like.placements, src_data_rank=None
    ).to_local()


def get_local(tensor):
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def has_values(tensors, version):
    return all(
        torch.equal(get_local(tensor), make_values(version, name, tensor))
        for name, tensor in tensors.items()
    )


def count_mapped_copies():
    return Path("/proc/self/maps").read_text().count("memfd:runtime-weights")


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)


class Worker:
    @runtime.rpc
    def do(self, function, *args):
        return function(self, *args)


class Trainer(Worker):
    def __init__(self):
        self.model = fully_shard(build_model(), mesh=init_device_mesh(choose_device(), (2,)))
        self.sender = runtime.WeightSender(NAME, self.model, dtype=torch.bfloat16)

    @runtime.rpc
    def publish(self, version):
        for name, tensor in self.model.state_dict().items():
            get_local(tensor).copy_(make_values(version, name, tensor))
        self.sender.publish(version)


class Receiver(Worker):
    @runtime.rpc
    def update(self, **options):
        """Update, check the weights, and return the version and the bytes received."""
        version = self.receiver.update(**options)
        assert self.receiver.version == version
        assert has_values(self.model.state_dict(), version)
        return version, self.receiver.received_bytes

    @runtime.rpc
    def get_version(self):
        return self.receiver.version


class TensorParallelEngine(Receiver):
    """One of four ranks, of which two and two hold a model."""

    def __init__(self):
        mesh = init_device_mesh(choose_device(), (2, 2), mesh_dim_names=("replica", "tp"))["tp"]
        styles = {"0": ColwiseParallel(), "1": RowwiseParallel()}
        self.model = parallelize_module(build_model(torch.bfloat16), mesh, styles)
        self.receiver = runtime.WeightReceiver(NAME, self.model, replica=mesh.mesh.tolist())


class PlainEngine(Receiver):
    def __init__(self):
        gc.disable()  # A moved model's memory must be freed without the collector's help.
        # vLLM makes its parameters in this mode.
        with torch.inference_mode():
            self.model = build_model()
        self.receiver = runtime.WeightReceiver(NAME, self.model, verify=True)


def reopen(engine, tensors=None, **options):
    engine.receiver.close()
    engine.receiver = runtime.WeightReceiver(NAME, tensors, **options)


def reopen_with_model(engine, **options):
    reopen(engine, engine.model, **options)


def move_model_and_back(engine):
    old_memory = weakref.ref(engine.model[0].weight.untyped_storage())
    with torch.inference_mode():
        engine.model.double().float()
    wait_until(lambda: old_memory() is None)


class Checks:
    """The checks, in the order in which they run. Each leaves all engines in working order."""

    def __init__(self, run, is_on_one_host):
        self.is_on_one_host = is_on_one_host
        self.trainers = run.group("trainer")
        self.parallel = run.group("parallel")
        self.plain = run.group("plain")
        self.version = 0

    def publish(self):
        self.version += 1
        self.trainers.call("publish", self.version).result(WAIT_S)
        return self.version

    def do(self, workers, function, *args):
        return workers.call("do", function, *args).result(WAIT_S)

    def update(self, workers, **options):
        return workers.call("update", **options).result(WAIT_S)

    def check_before_the_first_version(self):
        def wait_in_vain(engine):
            assert engine.receiver.version is None
            assert engine.receiver.newest is None
            assert repr(engine.receiver) == "<WeightReceiver 'policy', version None>"
            with pytest.raises(TypeError, match="cannot be pickled"):
                pickle.dumps(engine.receiver)
            with pytest.raises(runtime.Timeout, match=NAME):
                engine.receiver.update(timeout=0)
            with pytest.raises(runtime.MisuseError, match="already"):
                runtime.WeightReceiver(NAME, engine.model)
            with pytest.raises(runtime.MisuseError, match="either the model"):
                runtime.WeightReceiver("other")
            with pytest.raises(runtime.MisuseError, match="lacks this worker"):
                runtime.WeightReceiver("other", engine.model, replica=[1])
            with pytest.raises(runtime.MisuseError, match="has no plain-9"):
                runtime.WeightReceiver("other", engine.model, replica=[0, 9])

        self.do(self.plain[0], wait_in_vain)
        assert self.do(self.trainers, lambda trainer: trainer.sender.name) == [NAME] * 2

    def check_each_rank_receives_its_slices(self):
        def measure(engine):
            return sum(get_local(tensor).nbytes for tensor in engine.model.state_dict().values())

        sizes = self.do(self.parallel, measure)
        for _ in range(3):
            version = self.publish()
            assert self.update(self.parallel) == [(version, size) for size in sizes]
        assert self.update(self.parallel) == [(version, 0)] * 4
        assert [answer[0] for answer in self.update(self.plain, timeout=0)] == [version] * 2
        mapped = self.do(self.plain[0], lambda _: count_mapped_copies())
        assert mapped == (2 if self.is_on_one_host else 0)

    def check_an_update_without_news_leaves_the_model_alone(self):
        def update_without_news(engine):
            walks = []
            with engine.model.register_state_dict_pre_hook(lambda *_: walks.append(1)):
                assert engine.receiver.update(timeout=0) == engine.receiver.newest
            assert not walks

        self.do(self.plain[0], update_without_news)

    def check_replaced_parameters_are_found(self):
        def convert(engine, dtype):
            with torch.inference_mode():
                engine.model.to(dtype)

        self.do(self.plain[0], convert, torch.float64)
        version = self.publish()
        assert self.update(self.plain[0])[0] == version
        self.do(self.plain[0], convert, torch.float32)

    def check_a_refusal_reaches_all_ranks_and_keeps_the_version(self):
        def add_tensor(engine):
            engine.model.register_buffer("unheard_of", torch.zeros(3, device=choose_device()))

        def be_refused(engine, old_version):
            with pytest.raises(runtime.MisuseError, match=r"parallel-1.*unheard_of"):
                engine.receiver.update()
            assert engine.receiver.version == old_version
            tensors = dict(engine.model.named_parameters())
            assert has_values(tensors, old_version)

        old_version = self.update(self.parallel)[0][0]
        self.publish()
        self.do(self.parallel[1], add_tensor)
        self.do(self.parallel[:2], be_refused, old_version)
        self.do(self.parallel[1], lambda engine: delattr(engine.model, "unheard_of"))
        assert self.update(self.parallel)[0][0] == self.version

    def check_verify_names_a_piece_that_other_code_has_written_to(self):
        def update_while_writing(engine):
            checksum_piece = receiving.checksum_piece

            def write_before_checksum(tensors, piece, dtype):
                if piece.name == "2.bias":
                    tensors.find_view(piece).zero_()
                return checksum_piece(tensors, piece, dtype)

            writing = mock.patch.object(receiving, "checksum_piece", write_before_checksum)
            message = r"intact at plain-0: the \[4\] elements at \[0\] of '2.bias' .* trainer-0"
            with writing, pytest.raises(runtime.RuntimeFault, match=message):
                engine.receiver.update()
            assert engine.receiver.version is None

        version = self.publish()
        self.do(self.plain[0], update_while_writing)
        assert self.update(self.plain[0])[0] == version

    def check_load_gets_whole_tensors(self):
        def load_twice(engine, version):
            kept = {}
            reopen(engine, load=kept.update, verify=True)
            assert engine.receiver.update() == version
            assert kept.keys() == engine.model.state_dict().keys()
            assert {tensor.device.type for tensor in kept.values()} == {choose_device()}
            engine.first_loaded = dict(kept)

        def check_kept_tensors(engine, version):
            assert engine.receiver.update() == version
            assert has_values(engine.first_loaded, version - 1)
            del engine.first_loaded

        def fail_in_load(engine):
            reopen(engine, load=lambda _: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                engine.receiver.update()
            assert engine.receiver.version is None
            reopen_with_model(engine, verify=True)

        self.do(self.plain[0], load_twice, self.version)
        self.do(self.plain[0], check_kept_tensors, self.publish())
        self.do(self.plain[0], fail_in_load)

    def check_a_cancelled_update_ends_after_its_last_write(self):
        async def cancel_in_load(engine):
            events = []
            has_begun = threading.Event()
            may_end = threading.Event()

            def load(_):
                has_begun.set()
                may_end.wait(WAIT_S)
                events.append("load has ended")

            reopen(engine, load=load)
            task = asyncio.create_task(engine.receiver.update_async())
            await asyncio.to_thread(has_begun.wait, WAIT_S)
            with pytest.raises(runtime.MisuseError, match="would block a thread"):
                engine.receiver.update()
            for _ in range(2):
                task.cancel()
                await asyncio.sleep(0.05)
            may_end.set()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert set(events) == {"load has ended"}
            assert engine.receiver.version is not None

            reopen_with_model(engine, verify=True)
            return await engine.receiver.update_async()

        answer = self.do(self.plain[0], lambda engine: asyncio.run(cancel_in_load(engine)))
        assert answer == self.version

    def check_closing_ends_a_wait(self):
        def close_while_waiting(engine):
            def close_when_waiting():
                wait_until(lambda: any(NAME in wait.what for wait in waits.list_open_waits()))
                engine.receiver.close()

            threading.Thread(target=close_when_waiting).start()
            with pytest.raises(runtime.Closed):
                engine.receiver.update(min_version=1000)
            wait_until(lambda: count_mapped_copies() == 0)
            reopen_with_model(engine, verify=True)

        self.do(self.plain[0], close_while_waiting)

    def check_an_interrupted_update_keeps_no_memory(self):
        def close_in_update(engine):
            def begin_to_close(*_):
                update = engine.receiver._running_update
                threading.Thread(target=engine.receiver.close).start()
                wait_until(lambda: update.is_interrupted)

            hook = engine.model.register_state_dict_pre_hook(begin_to_close)
            with hook, pytest.raises(runtime.Closed):
                engine.receiver.update()
            move_model_and_back(engine)
            reopen_with_model(engine, verify=True)

        self.do(self.plain[0], close_in_update)

    def check_peer_replicas_are_sources_unless_they_were_changed(self):
        def change_weight(engine):
            with torch.inference_mode():
                engine.model[0].weight[5, 5] += 1
            if torch.cuda.is_available():
                # A peer replica is read on a stream of the transfer's own.
                torch.cuda.synchronize()

        def fail_next_transfer_at_its_end(engine):
            """Act as if the receiver's unpin had overtaken the end of the last round."""
            wait_for_round = LaneSender._wait_for_round

            def wait_or_fail(transfer, sent):
                wait_for_round(transfer, sent)
                if transfer.reading_ended.done():
                    patch.stop()
                    wait_until(lambda: not transfer._group.is_open)
                    wait_for_round(transfer, transfer._group.exchange([], []))

            patch = mock.patch.object(LaneSender, "_wait_for_round", wait_or_fail)
            patch.start()

        def wait_in_vain(engine):
            reopen_with_model(engine)
            with pytest.raises(runtime.Timeout):
                engine.receiver.update(timeout=1)
            assert engine.receiver.version is None

        self.update(self.plain)
        version = self.publish()
        self.update(self.plain[0])
        self.update(self.parallel[:2])
        self.do(self.trainers, lambda trainer: trainer.sender.release())
        assert self.update(self.plain[1])[0] == version
        assert [answer[0] for answer in self.update(self.parallel[2:])] == [version] * 2

        self.do(self.plain[0], change_weight)
        self.do(self.plain[0], fail_next_transfer_at_its_end)
        self.do(self.plain[1], wait_in_vain)

        # A peer replica that has been a source does not keep the memory of a model that is moved.
        version = self.publish()
        self.update(self.plain[0])
        self.do(self.trainers, lambda trainer: trainer.sender.release())
        assert self.update(self.plain[1])[0] == version
        self.do(self.plain[0], move_model_and_back)
        self.do(self.plain[1], wait_in_vain)
        version = self.publish()
        assert [answer[0] for answer in self.update(self.plain)] == [version] * 2

    def check_a_replica_loses_its_version_with_a_rank_and_fetches_it_again(self):
        def join_replica(engine):
            reopen_with_model(engine, replica=["plain-0", "plain-1"])

        def tell_master_late(engine):
            """Let the next request, which says that the old receiver is closed, be overtaken."""
            control = engine.receiver._context.control

            async def ask_late(*arguments):
                del control.ask
                await asyncio.sleep(1)
                return await control.ask(*arguments)

            control.ask = ask_late

        self.do(self.plain[0], tell_master_late)
        self.do(self.plain, join_replica)
        self.update(self.plain)
        with pytest.raises(runtime.PeerLostError):
            self.do(self.plain[1], lambda _: os.kill(os.getpid(), signal.SIGKILL))
        self.do(self.plain[0], lambda engine: wait_until(lambda: engine.receiver.version is None))

        self.do(self.plain[1], join_replica)
        assert [answer[0] for answer in self.update(self.plain)] == [self.version] * 2

    def check_a_sender_that_dies_in_a_transfer_leaves_no_version(self):
        def lose_sender_in_load(engine):
            def kill_sender(_):
                trainer = runtime.RoleGroup("trainer")[0]
                with pytest.raises(runtime.PeerLostError):
                    trainer.call("do", lambda _: os.kill(os.getpid(), signal.SIGKILL)).result()

            reopen(engine, load=kill_sender)
            with pytest.raises(runtime.Timeout, match="trainer"):
                engine.receiver.update(timeout=0)
            assert engine.receiver.version is None
            reopen_with_model(engine)

        old_version = self.update(self.parallel)[0][0]
        self.do(self.plain[1], reopen_with_model)
        self.do(self.plain[0], lose_sender_in_load)
        # Idle replicas let go of the dead sender's memory, and keep what they have.
        self.do(self.parallel, lambda _: wait_until(lambda: count_mapped_copies() == 0))
        assert self.update(self.parallel) == [(old_version, 0)] * 4

        # The restarted trainers go back to an earlier version.
        self.version = 0
        self.trainers.wait_ready(WAIT_S)
        version = self.publish()
        assert [answer[0] for answer in self.update(self.parallel)] == [version] * 4
        assert [answer[0] for answer in self.update(self.plain)] == [version] * 2


def main(hosts=None):
    resource = {} if hosts is None else {"accelerator": 1}
    builder = runtime.JobBuilder()
    builder.role("parallel").train(TensorParallelEngine).total(4).resource(resource).not_driver()
    builder.role("trainer").train(Trainer).total(2).resource(resource).restart(1).not_driver()
    builder.role("plain").run(PlainEngine).total(2).resource(resource).restart().not_driver()
    options = {} if hosts is None else {"hosts": hosts}
    # Otherwise each worker would import these, which takes longer than all checks.
    preload = "torch.distributed.fsdp,torch._dynamo,pytest"
    with runtime.start(builder.build(), log_dir="logs", preload=preload, **options) as run:
        checks = Checks(run, is_on_one_host=hosts is None)
        for name in vars(Checks):
            if name.startswith("check_"):
                getattr(checks, name)()
                print("passed", name, flush=True)
    print("all checks have passed")


if __name__ == "__main__":
    main(*sys.argv[1:])
