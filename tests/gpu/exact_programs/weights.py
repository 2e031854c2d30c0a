"""Check that weights and calls are exact while the GPU lags behind the host.

The roles "trainer" and "engine" share one GPU. The trainer runs the checks that CHECKS names. It is
then killed during an update, and its next process ends with a kernel that fails.
"""

import os
import signal
from contextlib import suppress

import psutil
import pytest
import standin
import torch
from outcomes import reporting
from torch import nn

import runtime
from tests.support.gpus import are_gpus_real

# A real GPU needs large tensors, or each copy would be over before anything could disturb it.
WIDTH = 2048 if are_gpus_real() else 64
LAYER_COUNT = 6
LAG_S = 0.1 if are_gpus_real() else 0.001
FIRST_VERSION_AFTER_RESTART = 1000


def make_model(version, dtype=torch.float32):
    torch.manual_seed(version)
    layers = [nn.Linear(WIDTH, WIDTH, device="cuda") for _ in range(LAYER_COUNT)]
    return nn.Sequential(*layers).to(dtype).requires_grad_(False)


def cut_columns(tensor):
    return tensor[..., WIDTH // 4 : WIDTH // 2]


class Engine:
    def __init__(self):
        self.model = make_model(0, torch.bfloat16)
        self.prompt = torch.ones(8, WIDTH, device="cuda", dtype=torch.bfloat16)
        self.forward = lambda: self.model(self.prompt)
        self.side_stream = torch.cuda.Stream()
        self.receiver = None
        self.victim = None

    @runtime.rpc
    def receive_into_model(self, pause_mode="wait"):
        self.replace_receiver(self.model, pause_mode=pause_mode)

    @runtime.rpc
    def receive_by_loader(self):
        self.replace_receiver(load=self.load)

    def replace_receiver(self, *args, **options):
        if self.receiver is not None:
            self.receiver.close()
        self.receiver = runtime.WeightReceiver("policy", *args, **options)

    def load(self, batch):
        if self.victim is not None:
            self.victim.send_signal(signal.SIGKILL)
            self.victim = None
        with torch.cuda.stream(self.side_stream):
            standin.busy(LAG_S / 5)
            for name, tensor in batch:
                self.model.get_parameter(name).copy_(tensor)

    @runtime.rpc
    def update(self, min_version, timeout=None):
        """Return the version that has arrived, after a look at all its values."""
        with suppress(runtime.Timeout):
            self.receiver.update(min_version, timeout=timeout)
        expected = make_model(self.receiver.version, torch.bfloat16).state_dict()
        torch.testing.assert_close(self.model.state_dict(), expected, rtol=0, atol=0)
        return self.receiver.version

    @runtime.rpc
    def kill_during_update(self, pid, version):
        self.victim = psutil.Process(pid)
        # The update may end with this version, or with that of the restarted trainer.
        runtime.kv.put("version after the kill", self.update(version))

    @runtime.rpc
    def update_columns(self, version, dtype):
        whole = make_model(version, torch.bfloat16).state_dict()
        shards = {}
        for name, tensor in whole.items():
            local = torch.zeros(cut_columns(tensor).shape, dtype=dtype, device="cuda")
            offsets = (0,) * (tensor.ndim - 1) + (WIDTH // 4,)
            shards[name] = runtime.TensorShard(local, offsets, tensor.shape)
        self.replace_receiver(shards, replica=[0], verify=True)
        self.receiver.update(version)
        for name, shard in shards.items():
            assert shard.local.equal(cut_columns(whole[name]).to(dtype)), name

    @runtime.rpc
    def capture_forward(self):
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            output = self.model(self.prompt)

        def replay():
            graph.replay()
            return output.clone()

        self.forward = replay

    @runtime.rpc
    @torch.no_grad()
    def compile_forward(self):
        compiled = torch.compile(self.model, mode="reduce-overhead")
        self.forward = lambda: compiled(self.prompt).clone()
        # This mode captures its CUDA graph only after a warm-up.
        for _ in range(3):
            self.forward()

    @runtime.rpc
    async def update_behind_a_forward(self, version, is_on_side_stream):
        """Assert that a queued forward sees the old weights, and the next one the new."""
        versions = (self.receiver.version, version)
        expected = [make_model(each, torch.bfloat16)(self.prompt) for each in versions]
        torch.cuda.synchronize()
        stream = self.side_stream if is_on_side_stream else torch.cuda.current_stream()
        with torch.no_grad(), torch.cuda.stream(stream):
            standin.busy(3 * LAG_S)
            before = self.forward()
            await self.receiver.update_async(version)
            after = self.forward()
        torch.cuda.synchronize()
        # Allow for other rounding in compiled kernels. Two versions differ far more.
        torch.testing.assert_close([before, after], expected, rtol=0.05, atol=2e-3)

    @runtime.rpc
    def add_up(self, tensor):
        return tensor.sum().item()

    @runtime.rpc
    async def compute_ones(self, size):
        tensor = torch.zeros(size, device="cuda")
        standin.busy(LAG_S)
        return tensor.add_(1)


class Trainer:
    def __init__(self, first_version):
        self.model = make_model(0)
        self.sender = runtime.WeightSender("policy", self.model, dtype=torch.bfloat16)
        self.version = first_version - 1
        self.engine = runtime.RoleGroup("engine")[0]

    def ask(self, method, *args, **options):
        return self.engine.call(method, *args, **options).result()

    def publish(self, is_async=False):
        """Publish a new version between two steps that are only queued, and return its number."""
        self.version += 1
        new_weights = make_model(self.version).state_dict()
        standin.busy(LAG_S)
        self.model.load_state_dict(new_weights)
        if is_async:
            self.sender.publish_async(self.version)
        else:
            self.sender.publish(self.version)
        for parameter in self.model.parameters():
            parameter.zero_()
        torch.cuda.synchronize()
        return self.version

    def assert_version_arrives(self, is_async=False):
        version = self.publish(is_async)
        assert self.ask("update", version) == version


def check_steps_before_and_after_a_publish(trainer):
    for way in ("receive_into_model", "receive_by_loader"):
        trainer.ask(way)
        trainer.assert_version_arrives()
        trainer.assert_version_arrives(is_async=True)
        with torch.cuda.stream(torch.cuda.Stream()):
            trainer.assert_version_arrives()


def check_the_columns_of_a_tensor_parallel_rank(trainer):
    for dtype in (torch.bfloat16, torch.float32):
        trainer.ask("update_columns", trainer.publish(), dtype)


def assert_forwards_see_whole_versions(trainer, side_stream_choices=(False, True)):
    for pause_mode in ("wait", "keep"):
        trainer.ask("receive_into_model", pause_mode)
        trainer.assert_version_arrives()
        for is_on_side_stream in side_stream_choices:
            trainer.ask("update_behind_a_forward", trainer.publish(), is_on_side_stream)


def check_a_queued_forward(trainer):
    assert_forwards_see_whole_versions(trainer)


def check_a_queued_cuda_graph(trainer):
    trainer.ask("capture_forward")
    assert_forwards_see_whole_versions(trainer)


def check_a_queued_compiled_forward(trainer):
    trainer.ask("compile_forward")
    # The graphs of `torch.compile` have a stream of their own.
    assert_forwards_see_whole_versions(trainer, side_stream_choices=[False])


def check_arguments_and_results_of_calls(trainer):
    # The second large tensor gets the pinned memory of the first.
    for size in (100, WIDTH * WIDTH, WIDTH * WIDTH):
        with torch.cuda.stream(torch.cuda.Stream()):
            tensor = torch.zeros(size, device="cuda")
            standin.busy(LAG_S)
            total = trainer.engine.call("add_up", tensor.add_(1))
            tensor.zero_()
        assert total.result() == size
        assert trainer.ask("compute_ones", size).sum().item() == size


def fail_before_a_publish(trainer):
    """Assert that no engine gets a version in whose step a kernel has failed."""
    table = nn.Embedding(10, 2).cuda()
    bad_token = torch.tensor([10]).cuda()
    # Load the kernel now. Its first launch would wait for the GPU, and so end the lag.
    table(bad_token - 1)
    standin.busy(LAG_S)
    table(bad_token)
    with pytest.raises(RuntimeError, match="device-side assert"):
        trainer.sender.publish(trainer.version + 1)
    assert trainer.ask("update", trainer.version + 1, timeout=1) == trainer.version


def train_until_killed():
    trainer = Trainer(first_version=1)
    for name in os.environ["CHECKS"].split():
        with reporting(name):
            globals()[name](trainer)
    trainer.ask("receive_by_loader")
    trainer.ask("kill_during_update", os.getpid(), trainer.publish())
    signal.pause()


def train_after_restart():
    trainer = Trainer(FIRST_VERSION_AFTER_RESTART)
    with reporting("a sender that is killed during an update"):
        trainer.assert_version_arrives()
        assert runtime.kv.get("version after the kill") is not None
    with reporting("a kernel that fails before a publish"):
        fail_before_a_publish(trainer)
    # Skip the exit handlers, since CUDA refuses all work from now on.
    os._exit(0)


def train():
    if runtime.current_worker().actor_info.restart_count == 0:
        train_until_killed()
    else:
        train_after_restart()
