"""Send weights by NCCL in several ways at once, and kill workers in the middle of transfers.

Each role but "trainer" stands for one way, and receives the weights that have the role's name.
The trainers publish a version only when all engines have checked the one before.
`check_ways.py` describes the jobs, and sets the variables that are read here.
"""

import asyncio
import ctypes
import json
import os
import shutil
import signal
import threading

import psutil
import torch

import runtime
import runtime.weights.planning.plan
from runtime.errors import PeerLostError
from runtime.weights.receive.attempt import UpdateAttempt
from runtime.weights.receiver import DelegateReceiver
from runtime.weights.shards import locate_tensors
from tests.support.mock_cuda.own_host import adopt_host_of_nccl

adopt_host_of_nccl()
ME = runtime.current_worker().actor_info
ENGINE_COUNTS = json.loads(os.environ["ENGINE_COUNTS"])
TRAINER_COUNT = int(os.environ["TRAINER_COUNT"])
LAST_VERSION = int(os.environ["VERSIONS"]) - 1
KILLS = os.environ["KILLS"].split()

# These are the versions in whose transfer something happens.
ENGINE_DIES_AT = 2
SOURCE_ENGINE_DIES_AT = 3
TRAINER_DIES_AT = 4
FIRST_MEASURED = 20

WIDTH = 96
NAMES = ("first", "second", "third")
MODEL_BYTES = len(NAMES) * WIDTH * WIDTH * 4

# Small buckets give a transfer several rounds, between which a worker can die.
runtime.weights.planning.plan.BUCKET_BYTES = 8 * 1024


def make_weights(version):
    """Make values on the CPU, of which about 1 % depend on the version."""
    generator = torch.Generator().manual_seed(0)
    weights = {name: torch.randn(WIDTH, WIDTH, generator=generator) for name in NAMES}
    for values in weights.values():
        values.view(-1)[::100] += version
    return weights


def make_peft_model():
    """Make a model of peft, and return it with its adapter's parameters by the names in `NAMES`."""
    import peft

    torch.manual_seed(0)
    layers = {name: torch.nn.Linear(WIDTH, WIDTH) for name in NAMES}
    config = peft.LoraConfig(r=WIDTH, target_modules=list(NAMES))
    model = peft.get_peft_model(torch.nn.ModuleDict(layers), config)

    # The base model stays on the CPU, since comparing samples of it on a GPU takes kernels.
    parameters = {}
    for name in NAMES:
        layer = model.get_submodule(f"base_model.model.{name}")
        layer.lora_A.cuda()
        layer.lora_B.cuda()
        parameters[name] = layer.lora_B["default"].weight.data
    return model, parameters


def make_shards(first_row, end_row):
    """Allocate these rows of each tensor on the GPU. Whole rows can be copied without a kernel."""
    shards = {}
    for name in NAMES:
        rows = torch.zeros(end_row - first_row, WIDTH).cuda()
        shards[name] = runtime.TensorShard(rows, (first_row, 0), (WIDTH, WIDTH))
    return shards


def wait_for_key(key):
    next(runtime.kv.watch(key))


def wait_for_engine(engine, version):
    for entry in runtime.kv.watch(f"checked by {engine}"):
        if entry.value >= version:
            return


def die():
    print("killed in a transfer", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def report_usage(version):
    """Print what this worker and its NCCL helper use, at every twentieth version and the last."""
    is_due = version % FIRST_MEASURED == 0 or version == LAST_VERSION
    if version < FIRST_MEASURED or not is_due:
        return
    driver = ctypes.CDLL(None)
    driver.mock_nccl_device_bytes.restype = ctypes.c_long
    driver.mock_nccl_pinned_bytes.restype = ctypes.c_long
    usage = {
        "shm_bytes": shutil.disk_usage("/dev/shm").used,
        "torch_gpu_bytes": torch.cuda.memory_reserved(),
        "nccl_gpu_bytes": driver.mock_nccl_device_bytes(),
        "nccl_pinned_bytes": driver.mock_nccl_pinned_bytes(),
    }
    worker = psutil.Process()
    for owner, processes in {"worker": [worker], "helper": worker.children()}.items():
        usage[f"{owner}_rss_bytes"] = sum(process.memory_info().rss for process in processes)
        usage[f"{owner}_descriptors"] = sum(process.num_fds() for process in processes)
        usage[f"{owner}_threads"] = sum(process.num_threads() for process in processes)
    print("usage:", json.dumps({"worker": ME.name, "version": version, "usage": usage}), flush=True)


def train():
    row_count = WIDTH // TRAINER_COUNT
    first_row = ME.rank * row_count
    shards = make_shards(first_row, first_row + row_count)
    adapter = {}
    senders = []
    for way in ENGINE_COUNTS:
        if way == "adapter":
            model, adapter = make_peft_model()
            senders.append(runtime.WeightSender(way, model, adapter_only=True))
        else:
            senders.append(runtime.WeightSender(way, shards))

    # Restarted trainers skip a version, so that the values of the broken transfer are wrong.
    first_version = TRAINER_DIES_AT + 1 if ME.restart_count else 0
    for version in range(first_version, LAST_VERSION + 1):
        weights = make_weights(version)
        for name, shard in shards.items():
            shard.local.copy_(weights[name][first_row : first_row + row_count])
        for name, parameter in adapter.items():
            parameter.copy_(weights[name])
        for sender in senders:
            sender.publish(version)

        if "trainer" in KILLS and version == TRAINER_DIES_AT and ME.rank == 0:
            for way in ENGINE_COUNTS:
                wait_for_key(f"{way} is in a transfer")
            runtime.kv.put("the trainer dies", True)
            die()
        for way, count in ENGINE_COUNTS.items():
            for rank in range(count):
                wait_for_engine(f"{way}-{rank}", version)
        report_usage(version)
    runtime.kv.put(f"finished by trainer {ME.rank}", True)
    wait_for_trainers()


def wait_for_trainers():
    """Stay until all trainers have measured, since a worker that ends closes their groups."""
    for rank in range(TRAINER_COUNT):
        wait_for_key(f"finished by trainer {rank}")


class Engine:
    """An engine that has `load=`. Its role's value of `fetch` decides the way."""

    def __init__(self):
        self.tensors = {}
        self.rows = slice(None)
        self.last_attempt = None
        self.receiver = self.create_receiver()

    def create_receiver(self):
        return runtime.WeightReceiver(ME.role, load=self.tensors.update)

    def update(self, min_version):
        return self.receiver.update(min_version)

    def assert_values(self, version):
        for name, whole in make_weights(version).items():
            assert self.tensors[name].is_cuda
            assert torch.equal(self.tensors[name].cpu(), whole[self.rows]), (name, version)

    def assert_way(self):
        """Assert that an update without a kill has taken the role's way."""
        assert self.receiver._state.backend_name == "NCCL"

    def is_victim(self, attempt):
        return ME.rank == ENGINE_COUNTS[ME.role] - 1

    def interrupt(self, attempt):
        """Die or let the source die, if that is due in the version that `attempt` is writing."""
        version = attempt._order.version
        if "engine" in KILLS and version == ENGINE_DIES_AT and self.is_victim(attempt):
            key = f"{ME.role} has lost an engine"
            if not runtime.kv.get(key, False):
                runtime.kv.put(key, True)
                die()
        if "trainer" in KILLS and version == TRAINER_DIES_AT:
            runtime.kv.put(f"{ME.role} is in a transfer", True)
            wait_for_key("the trainer dies")

    def report(self, version):
        runtime.kv.put(f"checked by {ME.name}", version)


class HostEngine(Engine):
    """An engine that shares its host's copy. The one that writes the copy is killed."""

    def assert_way(self):
        route = self.last_attempt._route
        assert route._copy_access is not None
        assert route.is_writer or route.used_group is None

    def is_victim(self, attempt):
        return attempt._route.is_writer


class ChangesEngine(HostEngine):
    def assert_way(self):
        super().assert_way()
        assert self.receiver.received_bytes < MODEL_BYTES / 10


class ShardedEngine(Engine):
    """One of two ranks of an engine, whose slices differ from the trainers' shards."""

    def create_receiver(self):
        self.rows = [slice(0, WIDTH // 3), slice(WIDTH // 3, WIDTH)][ME.rank]
        shards = make_shards(self.rows.start, self.rows.stop)
        self.tensors = {name: shard.local for name, shard in shards.items()}
        slices = locate_tensors(shards, writable=True)

        def refuse_whole_tensors(batch):
            raise AssertionError("whole tensors have come")

        replica = [f"{ME.role}-{rank}" for rank in range(2)]
        return DelegateReceiver(ME.role, refuse_whole_tensors, replica, ME.name, lambda _: slices)

    def assert_way(self):
        super().assert_way()
        slice_bytes = sum(tensor.nbytes for tensor in self.tensors.values())
        assert self.receiver.received_bytes == slice_bytes


class AdapterEngine(Engine):
    def create_receiver(self):
        model, self.tensors = make_peft_model()
        return runtime.WeightReceiver(ME.role, model)

    def assert_way(self):
        super().assert_way()
        assert self.receiver._state.adapter is not None


class PeerEngine(Engine):
    """One of two engines, of which the second fetches each version from the first."""

    def create_receiver(self):
        self.tensors = {name: values.cuda() for name, values in make_weights(-1).items()}
        return runtime.WeightReceiver(ME.role, self.tensors)

    def update(self, min_version):
        if ME.rank == 1:
            wait_for_engine(f"{ME.role}-0", min_version)
        return super().update(min_version)

    def assert_way(self):
        super().assert_way()
        assert self.last_attempt._order.is_from_peer_replica == (ME.rank == 1)

    def interrupt(self, attempt):
        super().interrupt(attempt)
        version = attempt._order.version
        if "engine" in KILLS and version == SOURCE_ENGINE_DIES_AT and ME.rank == 1:
            runtime.kv.put("the source engine is read", True)
            wait_for_key("the source engine dies")

    def report(self, version):
        super().report(version)
        is_first_source = ME.rank == 0 and ME.restart_count == 0
        if "engine" in KILLS and version == SOURCE_ENGINE_DIES_AT and is_first_source:
            wait_for_key("the source engine is read")
            runtime.kv.put("the source engine dies", True)
            die()


class InFlightEngine(Engine):
    """An engine that gets each version in the middle of a request."""

    def create_receiver(self):
        self.request = None
        self.has_request_begun = threading.Event()
        model = torch.nn.ParameterDict(make_weights(-1)).cuda()
        self.tensors = {name: parameter.data for name, parameter in model.items()}
        return runtime.WeightReceiver(ME.role, model, pause_mode="keep")

    def update(self, min_version):
        version = super().update(min_version)
        if self.request is not None:
            try:
                assert self.request.result() == version
            except PeerLostError:
                assert min_version == TRAINER_DIES_AT
        return version

    def report(self, version):
        # The request begins before the report, which lets the trainers publish the next version.
        if version < LAST_VERSION:
            self.has_request_begun.clear()
            self.request = runtime.RoleGroup(ME.role).call_any("generate")
            self.has_request_begun.wait()
        super().report(version)


@runtime.rpc
async def generate():
    """Check the weights at each token until they have changed, and return their new version."""
    first_version = await engine.receiver.update_async()
    engine.has_request_begun.set()
    while True:
        version = engine.receiver.version
        engine.assert_values(version)
        if version != first_version:
            return version
        await asyncio.sleep(0.2)


def watch_transfers(engine):
    """Have `engine.interrupt` called in each attempt, from its second round on."""
    note_progress = UpdateAttempt._note_progress

    def note_progress_and_interrupt(attempt):
        note_progress(attempt)
        if not attempt.has_begun_writing:
            return
        if attempt is engine.last_attempt:
            engine.interrupt(attempt)
        engine.last_attempt = attempt

    UpdateAttempt._note_progress = note_progress_and_interrupt


def check_each_version(engine):
    watch_transfers(engine)
    version = runtime.kv.get(f"checked by {ME.name}", -1)
    while version < LAST_VERSION:
        version = engine.update(version + 1)
        engine.assert_values(version)
        # An engine that only reads its host's copy has no side group.
        backend_name = engine.receiver._state.backend_name
        assert backend_name in ("NCCL", "")
        if version in (1, LAST_VERSION):
            engine.assert_way()
        if version == 0 and backend_name == "NCCL":
            print(f"{ME.role} has used NCCL", flush=True)
        report_usage(version)
        engine.report(version)
    wait_for_trainers()


ENGINE_CLASSES = {
    "each": Engine,
    "host": HostEngine,
    "changes": ChangesEngine,
    "sharded": ShardedEngine,
    "adapter": AdapterEngine,
    "peer": PeerEngine,
    "inflight": InFlightEngine,
}

if torch.cuda.device_count() > 1:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.cuda.init()
if ME.role == "trainer":
    train()
else:
    engine = ENGINE_CLASSES[ME.role]()
    check_each_version(engine)
print("passed")
